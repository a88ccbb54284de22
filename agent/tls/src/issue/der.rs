//! Splits and assembles DER structures that must be preserved byte for byte, using the ASN.1 layer of `x509-parser`.

pub(crate) use x509_parser::asn1_rs::Tag;
use x509_parser::asn1_rs::{Any, Class, FromDer, Header, ToDer};

/// Returns the contents of a DER element, without its header. Returns `None` if the element is malformed or its type is
/// not `tag`.
pub(crate) fn contents(der: &[u8], tag: Tag) -> Option<&[u8]> {
    let (_, element) = Any::from_der(der).ok()?;
    (element.class() == Class::Universal && element.tag() == tag).then_some(element.data)
}

/// The elements of a sequence, each with its header.
pub(crate) fn elements(sequence: &[u8]) -> Option<Vec<&[u8]>> {
    let mut rest = contents(sequence, Tag::Sequence)?;
    let mut elements = Vec::new();
    while !rest.is_empty() {
        let (next, _) = Any::from_der(rest).ok()?;
        elements.push(&rest[..rest.len() - next.len()]);
        rest = next;
    }
    Some(elements)
}

/// Encodes an element of a universal type.
pub(crate) fn encode(tag: Tag, contents: &[u8]) -> Vec<u8> {
    with_header(Header::new_simple(tag), contents)
}

/// Wraps an element in the context-specific tag `[number]`.
pub(crate) fn wrap_in_explicit_tag(number: u32, element: &[u8]) -> Vec<u8> {
    with_header(Header::new_simple(Tag(number)).with_class(Class::ContextSpecific).with_constructed(true), element)
}

fn with_header(header: Header<'_>, contents: &[u8]) -> Vec<u8> {
    Any::new(header, contents).to_der_vec().expect("writing to a Vec cannot fail")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_der_elements_can_be_parsed_again() {
        let tagged = wrap_in_explicit_tag(1, &encode(Tag::Integer, &[7]));
        assert_eq!(encode(Tag::Sequence, &tagged), [0x30, 5, 0xa1, 3, 2, 1, 7]);
        for length in [0, 127, 128, 256, 70_000] {
            let bytes = encode(Tag::OctetString, &vec![7; length]);
            let sequence = encode(Tag::Sequence, &[&tagged[..], &bytes].concat());
            assert_eq!(elements(&sequence).unwrap(), [&tagged[..], &bytes]);
            assert_eq!(contents(&bytes, Tag::OctetString).unwrap().len(), length);
            assert_eq!((elements(&bytes), elements(&sequence[..sequence.len() - 1])), (None, None));
        }
    }
}
