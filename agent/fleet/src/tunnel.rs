//! The flow control of a mesh tunnel on a site connection.
//!
//! QUIC gives every stream the same window, and a few hundred stalled streams with that window exceed the memory of a
//! small device. A tunnel therefore has a window of its own (`tunnel_quota.rs`). The receiver reads all data from the
//! QUIC stream immediately, and returns credit to the sender as the receiving application consumes the data.
//!
//! Each frame starts with a big-endian `u16`:
//!
//! ```text
//! 0              the sender has no more data
//! 1..=0x7fff     this many bytes of data follow
//! 0x8000 + n     the other side may send n more KiB
//! ```

use std::collections::VecDeque;
use std::io::{self, Read};

use agent_core::trailer;
use agent_runtime::env::Stream;
use agent_runtime::task::spawn;
use agent_uplink::TUNNEL_WINDOW_MIN;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, WriteHalf};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use crate::tunnel_quota::{RECEIVE_WINDOW_BYTES_MAX, ReceiveWindow};

const END_FRAME_HEADER: u16 = 0;
const CREDIT_FRAME_FLAG: u16 = 0x8000;
const HEADER_BYTES: usize = size_of::<u16>();

/// The size of the copy buffers, and of the largest frame that this version sends.
const CHUNK_BYTES: usize = 8 << 10;

/// Returns the trailer of a tunnel request and of its reply. `datacenter` is the receiver of the request.
///
/// This version does not read the trailer. Version 0.11 uses frames only if it gets one.
pub(super) fn flow_control_trailer(datacenter: &str) -> Vec<u8> {
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct FlowControlOffer<'a> {
        frames_with: &'a str,
    }
    trailer::encode(&FlowControlOffer { frames_with: datacenter })
}

/// Runs a tunnel over the stream `remote` in a new task. Returns the local stream for reading and writing the tunnel's
/// data.
pub(super) fn open(remote: Box<dyn Stream>, window: ReceiveWindow) -> Box<dyn Stream> {
    let (local, copied) = tokio::io::duplex(CHUNK_BYTES);
    spawn(copy(remote, Box::new(copied), window));
    Box::new(local)
}

/// Copies between the stream of a tunnel and a local connection, until both directions have ended or one fails.
pub(super) async fn copy(remote: Box<dyn Stream>, local: Box<dyn Stream>, window: ReceiveWindow) -> io::Result<()> {
    let (from_remote, to_remote) = tokio::io::split(remote);
    let (from_local, to_local) = tokio::io::split(local);
    let tunnel = Tunnel {
        to_remote: to_remote.into(),
        credit: Semaphore::new(TUNNEL_WINDOW_MIN as usize),
        inbox: Mutex::new(Inbox { data: VecDeque::new(), end: None, window }),
        inbox_changed: Notify::new(),
    };
    // Keep reading the stream until the other side has closed it too, because that side may still send flow control
    // credit.
    let transfer = async {
        tokio::try_join!(tunnel.send(from_local), tunnel.write_received_data(to_local))?;
        tunnel.to_remote.lock().await.shutdown().await
    };
    tokio::try_join!(tunnel.receive(from_remote), transfer).map(drop)
}

struct Tunnel {
    to_remote: tokio::sync::Mutex<WriteHalf<Box<dyn Stream>>>,
    /// The number of bytes that this side may still send.
    credit: Semaphore,
    inbox: Mutex<Inbox>,
    inbox_changed: Notify,
}

/// The received data that the local connection has not accepted yet.
struct Inbox {
    data: VecDeque<u8>,
    end: Option<ReceiveEndReason>,
    window: ReceiveWindow,
}

#[derive(Clone, Copy)]
enum ReceiveEndReason {
    Complete,
    Aborted,
}

fn window_exceeded_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the other side of the mesh connection exceeded the window")
}

impl Tunnel {
    /// Sends the local connection's data, as far as the credit allows.
    async fn send(&self, mut from_local: impl AsyncRead + Unpin) -> io::Result<()> {
        let mut frame = vec![0; HEADER_BYTES + CHUNK_BYTES];
        loop {
            let length = from_local.read(&mut frame[HEADER_BYTES..]).await?;
            self.credit.acquire_many(length as u32).await.map_err(|_| io::ErrorKind::ConnectionReset)?.forget();
            frame[..HEADER_BYTES].copy_from_slice(&(length as u16).to_be_bytes());
            self.to_remote.lock().await.write_all(&frame[..HEADER_BYTES + length]).await?;
            if length == 0 {
                return Ok(());
            }
        }
    }

    /// Reads frames until the stream ends. Never waits for the local connection.
    async fn receive(&self, mut from_remote: impl AsyncRead + Unpin) -> io::Result<()> {
        loop {
            match from_remote.read_u16().await {
                Ok(END_FRAME_HEADER) => self.mark_receive_ended(ReceiveEndReason::Complete),
                Ok(header @ CREDIT_FRAME_FLAG..) => self.add_credit(usize::from(header - CREDIT_FRAME_FLAG) << 10)?,
                Ok(length) => {
                    let mut data = vec![0; length.into()];
                    from_remote.read_exact(&mut data).await?;
                    self.add_to_inbox(&data)?;
                }
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                Err(error) => return Err(error),
            }
        }
        self.mark_receive_ended(ReceiveEndReason::Aborted);
        self.credit.close();
        Ok(())
    }

    fn add_credit(&self, bytes: usize) -> io::Result<()> {
        if self.credit.available_permits() + bytes > RECEIVE_WINDOW_BYTES_MAX as usize {
            return Err(window_exceeded_error());
        }
        self.credit.add_permits(bytes);
        Ok(())
    }

    fn add_to_inbox(&self, data: &[u8]) -> io::Result<()> {
        let mut inbox = self.inbox.lock();
        if inbox.end.is_some() || inbox.data.len() + data.len() > inbox.window.size() {
            return Err(window_exceeded_error());
        }
        inbox.data.extend(data);
        self.inbox_changed.notify_one();
        Ok(())
    }

    fn mark_receive_ended(&self, end: ReceiveEndReason) {
        self.inbox.lock().end.get_or_insert(end);
        self.inbox_changed.notify_one();
    }

    /// Writes the received data to the local connection, and grants the other side credit to send more.
    async fn write_received_data(&self, mut to_local: WriteHalf<Box<dyn Stream>>) -> io::Result<()> {
        while let Some(chunk) = self.next_chunk().await? {
            to_local.write_all(&chunk).await?;
            to_local.flush().await?;
            let credit_kib = self.inbox.lock().window.consume(chunk.len() as u32, Instant::now());
            if let Some(kib) = credit_kib {
                // Tell the other side that it may send `kib` more KiB. Ignore a failure: data that has already arrived
                // must be delivered even if the other side is gone.
                let _ = self.to_remote.lock().await.write_u16(CREDIT_FRAME_FLAG + kib).await;
            }
        }
        to_local.shutdown().await
    }

    /// Waits for received data. Returns `None` at the end of the data.
    async fn next_chunk(&self) -> io::Result<Option<Vec<u8>>> {
        loop {
            {
                let mut inbox = self.inbox.lock();
                if !inbox.data.is_empty() {
                    let mut chunk = vec![0; inbox.data.len().min(CHUNK_BYTES)];
                    Read::read_exact(&mut inbox.data, &mut chunk)?;
                    return Ok(Some(chunk));
                }
                // An idle tunnel keeps no buffer.
                inbox.data = VecDeque::new();
                match inbox.end {
                    Some(ReceiveEndReason::Complete) => return Ok(None),
                    Some(ReceiveEndReason::Aborted) => return Err(io::ErrorKind::ConnectionReset.into()),
                    None => {}
                }
            }
            self.inbox_changed.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use tokio::io::duplex;
    use tokio::time::timeout;

    use super::{
        AsyncReadExt, AsyncWriteExt, CHUNK_BYTES, CREDIT_FRAME_FLAG, ReceiveWindow, Stream, TUNNEL_WINDOW_MIN, copy,
        flow_control_trailer, io, open,
    };
    use crate::tunnel_quota::TunnelQuota;

    const LONG_WAIT: Duration = Duration::from_secs(60);

    fn window() -> ReceiveWindow {
        Arc::<TunnelQuota>::default().admit(1, &Arc::default()).unwrap()
    }

    /// Returns both ends of a tunnel. The underlying stream has a large buffer, so only the tunnel's window limits the
    /// sender.
    fn tunnel() -> (Box<dyn Stream>, Box<dyn Stream>) {
        let (first, second) = duplex(16 << 20);
        (open(Box::new(first), window()), open(Box::new(second), window()))
    }

    async fn send_and_read_to_end(end: Box<dyn Stream>, data: &[u8]) -> Vec<u8> {
        let (mut reader, mut writer) = tokio::io::split(end);
        let mut received = Vec::new();
        let send = async {
            writer.write_all(data).await?;
            writer.shutdown().await
        };
        tokio::try_join!(send, reader.read_to_end(&mut received)).unwrap();
        received
    }

    #[tokio::test(start_paused = true)]
    async fn each_direction_delivers_all_data_and_closes_independently() {
        let (first, second) = tunnel();
        let data = (0..1_000_003).map(|n| (n % 251) as u8).collect::<Vec<_>>();
        let (at_first, at_second) =
            tokio::join!(send_and_read_to_end(first, &data), send_and_read_to_end(second, &data[..70_001]));
        assert!(at_first == data[..70_001] && at_second == data);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_reader_blocks_only_its_own_direction() {
        let (mut sender, mut stalled) = tunnel();
        let mut sent = 0;
        while let Ok(written) = timeout(LONG_WAIT, sender.write(&[0; 1_000])).await {
            sent += written.unwrap();
        }
        assert!(sent <= TUNNEL_WINDOW_MIN as usize + 3 * CHUNK_BYTES, "{sent}");
        let data = vec![7; 100_000];
        let mut received = vec![0; 100_000];
        tokio::try_join!(stalled.write_all(&data), sender.read_exact(&mut received)).unwrap();
        assert!(received == data);
    }

    #[tokio::test(start_paused = true)]
    async fn a_blocked_sender_fails_when_the_reader_disconnects() {
        let (mut sender, stalled) = tunnel();
        let data = vec![0; 1 << 20];
        assert!(timeout(LONG_WAIT, sender.write_all(&data)).await.is_err());
        drop(stalled);
        assert!(timeout(LONG_WAIT, sender.write_all(&data)).await.unwrap().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_tunnel_fails_if_the_peer_violates_flow_control() {
        let full_frame = [&0x7fff_u16.to_be_bytes()[..], &[0; 0x7fff]].concat();
        for frames in [full_frame.repeat(3), (CREDIT_FRAME_FLAG + 1_000).to_be_bytes().to_vec()] {
            let (remote, mut other_side) = duplex(1 << 20);
            let (local, _stalled) = duplex(1);
            other_side.write_all(&frames).await.unwrap();
            let copied = copy(Box::new(remote), Box::new(local), window()).await;
            assert_eq!(copied.unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }

    #[test]
    fn the_flow_control_trailer_is_the_one_that_version_0_11_expects() {
        assert_eq!(flow_control_trailer("hub"), br#"{"FramesWith":"hub"}"#);
    }
}
