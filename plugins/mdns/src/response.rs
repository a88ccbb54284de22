//! Decodes the records of an mDNS response one by one (RFC 1035, 4.1). DNS libraries reject a whole packet if one
//! record is irregular, and devices and mDNS reflectors send many irregular records.

use std::net::IpAddr;

/// The maximum size of an encoded name, in bytes.
const NAME_BYTES_MAX: usize = 255;

/// The maximum number of compression pointers in a name. The limit prevents an endless loop if the pointers form a
/// cycle.
const POINTERS_MAX: usize = 32;

/// The labels of a name.
pub type Labels<'a> = Vec<&'a [u8]>;

/// A PTR, SRV, TXT, A or AAAA record. Service discovery needs no other record types.
pub struct Record<'a> {
    pub name: Labels<'a>,
    pub ttl: u32,
    pub data: Data<'a>,
}

/// The content of a PTR, SRV, TXT, A or AAAA record.
pub enum Data<'a> {
    Pointer(Labels<'a>),
    Service { port: u16, host: Labels<'a> },
    Text(Vec<&'a [u8]>),
    Address(IpAddr),
}

/// Returns the usable records of a response, or no records for a query.
pub fn records(packet: &[u8]) -> Vec<Record<'_>> {
    let mut records = Vec::new();
    // Ignore a failure, so that a truncated packet still yields its complete records.
    let _ = read_records(Reader { packet, rest: packet }, &mut records);
    records
}

fn read_records<'a>(mut reader: Reader<'a>, records: &mut Vec<Record<'a>>) -> Option<()> {
    const IS_RESPONSE: u16 = 0x8000;
    const CACHE_FLUSH: u16 = 0x8000;
    const CLASS_INTERNET: u16 = 1;
    let _id = reader.u16()?;
    let flags = reader.u16()?;
    let questions = reader.u16()?;
    let count: usize = [reader.u16()?, reader.u16()?, reader.u16()?].map(usize::from).iter().sum();
    if flags & IS_RESPONSE == 0 {
        return None;
    }
    for _ in 0..questions {
        reader.skip_name()?;
        reader.take(4)?;
    }
    for _ in 0..count {
        let name = reader;
        reader.skip_name()?;
        let record_type = reader.u16()?;
        let class = reader.u16()?;
        let ttl = u32::from_be_bytes(reader.array()?);
        let length = reader.u16()?;
        let content = Reader { packet: reader.packet, rest: reader.take(length.into())? };
        if class & !CACHE_FLUSH == CLASS_INTERNET
            && let Some(data) = decode_data(record_type, content)
            && let Some(name) = name.name()
        {
            records.push(Record { name, ttl, data });
        }
    }
    Some(())
}

fn decode_data(record_type: u16, mut content: Reader<'_>) -> Option<Data<'_>> {
    const A: u16 = 1;
    const PTR: u16 = 12;
    const TXT: u16 = 16;
    const AAAA: u16 = 28;
    const SRV: u16 = 33;
    match record_type {
        A => Some(Data::Address(content.array::<4>()?.into())),
        AAAA => Some(Data::Address(content.array::<16>()?.into())),
        PTR => Some(Data::Pointer(content.name()?)),
        SRV => {
            let _priority = content.u16()?;
            let _weight = content.u16()?;
            let port = content.u16()?;
            Some(Data::Service { port, host: content.name()? })
        }
        // Stop at the first malformed string, and keep the strings before it.
        TXT => Some(Data::Text(std::iter::from_fn(|| content.string()).collect())),
        _ => None,
    }
}

/// A position in a packet. Each method returns `None` if the bytes are missing or malformed.
#[derive(Clone, Copy)]
struct Reader<'a> {
    packet: &'a [u8],
    rest: &'a [u8],
}

/// One element of an encoded name.
enum NamePart<'a> {
    Label(&'a [u8]),
    /// The name continues at this offset in the packet.
    Pointer(usize),
    End,
}

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.rest.split_off(..length)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    /// Reads a length byte and that many bytes.
    fn string(&mut self) -> Option<&'a [u8]> {
        let [length] = self.array()?;
        self.take(length.into())
    }

    fn name_part(&mut self) -> Option<NamePart<'a>> {
        match self.rest.first()? {
            0 => self.take(1).map(|_| NamePart::End),
            1..64 => self.string().map(NamePart::Label),
            64..192 => None,
            192.. => Some(NamePart::Pointer(usize::from(self.u16()? & 0x3fff))),
        }
    }

    /// Moves past a name without following its pointer, which may be damaged.
    fn skip_name(&mut self) -> Option<()> {
        while let NamePart::Label(_) = self.name_part()? {}
        Some(())
    }

    fn name(mut self) -> Option<Labels<'a>> {
        let mut labels = Labels::new();
        let mut bytes = 1;
        let mut pointers = 0;
        while bytes <= NAME_BYTES_MAX && pointers <= POINTERS_MAX {
            match self.name_part()? {
                NamePart::Label(label) => {
                    bytes += 1 + label.len();
                    labels.push(label);
                }
                NamePart::Pointer(offset) => {
                    pointers += 1;
                    self.rest = self.packet.get(offset..)?;
                }
                NamePart::End => return Some(labels),
            }
        }
        None
    }
}
