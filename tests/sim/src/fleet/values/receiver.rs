//! A remote write receiver with the rule of Prometheus: one sample out of order fails the whole request.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use agent_runtime::env::{ListenAddress, Network};
use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;

use crate::agents::sockets::HostNetwork;

pub(super) type Labels = BTreeMap<String, String>;

#[derive(Default)]
pub(super) struct Database {
    /// If set, the status of every response.
    pub failure: Option<u16>,
    /// The time and value of each sample.
    pub series: BTreeMap<Labels, Vec<(u64, f64)>>,
}

#[derive(Clone, Default)]
pub(super) struct Receiver(Arc<Mutex<Database>>);

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let digits = bytes.split_off(..=bytes.iter().position(|byte| *byte < 0x80)?)?;
    Some(digits.iter().rfold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)))
}

/// Splits a protobuf message that has only length-delimited fields.
fn fields(mut bytes: &[u8]) -> Vec<&[u8]> {
    std::iter::from_fn(|| {
        take_varint(&mut bytes)?;
        let length = take_varint(&mut bytes)?;
        bytes.split_off(..length as usize)
    })
    .collect()
}

impl Database {
    fn store(&mut self, body: &[u8]) -> Option<()> {
        let mut changed = BTreeMap::new();
        for series in fields(&snap::raw::Decoder::new().decompress_vec(body).ok()?).into_iter().map(fields) {
            let (sample, labels) = series.split_last()?;
            let label =
                |bytes: &&[u8]| [0, 1].map(|part| String::from_utf8_lossy(fields(bytes)[part]).into_owned()).into();
            let sample = (take_varint(&mut &sample[10..])?, f64::from_le_bytes(sample[1..9].try_into().ok()?));
            let stored = changed
                .entry(labels.iter().map(label).collect::<Labels>())
                .or_insert_with_key(|labels| self.series.get(labels).cloned().unwrap_or_default());
            match stored.last() {
                Some(last) if (last.0, last.1.to_bits()) == (sample.0, sample.1.to_bits()) => {}
                Some(last) if last.0 >= sample.0 => return None,
                _ => stored.push(sample),
            }
        }
        self.series.append(&mut changed);
        Some(())
    }
}

impl Receiver {
    pub fn lock(&self) -> MutexGuard<'_, Database> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub async fn serve(self, network: HostNetwork, address: SocketAddr) {
        let listener = network.listen(&ListenAddress::Tcp(address)).await.expect("the address is free");
        while let Ok((stream, _)) = listener.accept().await {
            let receiver = self.clone();
            let service = service_fn(move |request| receiver.clone().respond(request));
            tokio::spawn(http1::Builder::new().auto_date_header(false).serve_connection(TokioIo::new(stream), service));
        }
    }

    async fn respond(self, request: Request<Incoming>) -> hyper::Result<Response<Empty<Bytes>>> {
        let body = request.collect().await?.to_bytes();
        let mut database = self.lock();
        let status = database.failure.unwrap_or_else(|| database.store(&body).map_or(400, |()| 204));
        Ok(Response::builder().status(status).body(Empty::new()).expect("a valid status"))
    }
}
