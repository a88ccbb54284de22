//! Tests with rejected, malformed and silent peers.

use super::*;

#[tokio::test]
async fn other_datacenters_and_clusters_are_rejected_at_the_handshake() {
    let (address, counts) = start_echo_server(EchoHandlers::default()).await;
    let cases = [
        (peer_identity("dc2", None), "agent n belongs to datacenter dc2, but this server belongs to dc1"),
        (
            peer_identity("dc1", Some(8)),
            "server n belongs to another cluster: to add it to this cluster, restart that server with an \
             empty -data-dir",
        ),
    ];

    for (identity, why) in cases {
        let pool = Pool::new(Env::real(), identity);
        let refused =
            pool.call_unary(address, TrafficLane::Urgent, &RequestHead::Raft(Rpc::Append), Bytes::new()).await;
        assert_eq!(refused, Err(CallError::NotSent(why.to_owned())));
    }
    let ours = Pool::new(Env::real(), peer_identity("DC1", Some(7)));
    assert!(ours.call_unary(address, TrafficLane::Urgent, &RequestHead::Raft(Rpc::Append), Bytes::new()).await.is_ok());
    assert_eq!((counts.served.load(Ordering::Relaxed), counts.refused.load(Ordering::Relaxed)), (1, 2));
}

#[tokio::test]
async fn malformed_requests_are_rejected_without_closing_the_connection() {
    let (address, counts) = start_echo_server(EchoHandlers::default()).await;
    let raft = encode(&RequestHead::Raft(Rpc::Append));
    let cases = [
        (Vec::new(), "RPC message cannot be decoded: "),
        (vec![99, 0], "RPC message cannot be decoded: "),
        (encode_hello("x"), "the calling agent sent a second handshake on the same RPC connection"),
        (
            [encode(&head_of_get_request(&"a".repeat(HEAD_BYTES_MAX - 100))), vec![7; 50]].concat()[..20].to_vec(),
            "RPC message cannot be decoded: ",
        ),
    ];
    let mut raw = RawConnection::open_with_handshake(address).await;

    for (body, why) in &cases {
        raw.send(FrameKind::Whole, 2, body).await;
        let refused = raw.read_response_id().await.unwrap_err();
        assert!(refused.starts_with(why), "{refused}");
    }
    assert_eq!(counts.refused.load(Ordering::Relaxed), cases.len() as u64);
    raw.send(FrameKind::Whole, 3, &raft).await;
    assert_eq!(raw.read_response_id().await, Ok(3));
}

#[tokio::test]
async fn invalid_frames_close_the_connection() {
    let (address, counts) = start_echo_server(EchoHandlers::default()).await;
    let long = u32::try_from(HEAD_BYTES_MAX + PAYLOAD_BYTES_MAX + 1).unwrap().to_be_bytes();
    let blocks = encode(&head_of_get_request("/blocks"));
    let cases: [&[(FrameKind, &[u8])]; 9] = [
        &[(FrameKind::Whole, &[0; wire::BODY_BYTES_MAX + 1])],
        &[(FrameKind::Begin, &[1, 2, 3])],
        &[(FrameKind::Begin, &long)],
        &[(FrameKind::Begin, &[0, 0, 0, 2, 1])],
        &[(FrameKind::Begin, &[0, 1, 0, 1, 1]), (FrameKind::More, &[0]), (FrameKind::More, &[0; wire::BODY_BYTES_MAX])],
        &[(FrameKind::Begin, &[0, 1, 0, 1, 1]), (FrameKind::Begin, &[0, 1, 0, 1, 1])],
        &[(FrameKind::Whole, &blocks), (FrameKind::Whole, &blocks)],
        &[(FrameKind::Chunk, &[])],
        &[(FrameKind::Closing, &[])],
    ];

    for (case, frames) in cases.into_iter().enumerate() {
        let mut raw = RawConnection::open_with_handshake(address).await;
        for (kind, body) in frames {
            raw.send(*kind, 2, body).await;
        }
        assert!(raw.next().await.is_none(), "case {case}");
    }
    assert_eq!(counts.refused.load(Ordering::Relaxed), cases.len() as u64);
}

#[tokio::test]
async fn the_server_answers_a_version_mismatch_with_its_own_protocol_version() {
    let (address, counts) = start_echo_server(EchoHandlers::default()).await;
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    stream.write_all(b"lictor\n\x03").await.unwrap();
    let mut answer = Vec::new();

    stream.read_to_end(&mut answer).await.unwrap();

    assert_eq!(answer, PREAMBLE);
    assert_eq!(counts.refused.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn no_request_is_sent_to_a_server_with_another_protocol_version() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut stream = listener.accept().await.unwrap().0;
        stream.write_all(b"lictor\n\x03").await.unwrap();
        std::future::pending::<()>().await;
    });

    let refused =
        client_pool().call_unary(address, TrafficLane::Urgent, &RequestHead::Raft(Rpc::Append), Bytes::new()).await;

    let why = "the peer uses RPC protocol version 3, but this agent uses version 2: upgrade the older agent";
    assert!(matches!(&refused, Err(CallError::NotSent(text)) if text.ends_with(why)), "{refused:?}");
}

#[tokio::test]
async fn the_server_closes_a_connection_that_uses_an_unknown_protocol() {
    let (address, counts) = start_echo_server(EchoHandlers::default()).await;
    // Connect and disconnect, as a port probe does. The server must not count this as a rejection.
    drop(tokio::net::TcpStream::connect(address).await.unwrap());
    for garbage in [b"GET / HTTP/1.1\r\n\r\n".as_slice(), &[0xff; 4096]] {
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        stream.write_all(garbage).await.unwrap();
        let mut answer = Vec::new();
        // Ignore the result, because the connection may end with either EOF or a reset.
        let _ = stream.read_to_end(&mut answer).await;
    }
    while counts.refused.load(Ordering::Relaxed) < 2 {
        tokio::task::yield_now().await;
    }
    assert!(
        client_pool()
            .call_unary(address, TrafficLane::Bulk, &RequestHead::Raft(Rpc::Append), Bytes::new())
            .await
            .is_ok()
    );
    assert_eq!(counts.refused.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn a_request_that_is_too_large_is_not_sent() {
    let (address, counts) = start_echo_server(EchoHandlers::default()).await;
    let large = Bytes::from(vec![0; PAYLOAD_BYTES_MAX + 1]);

    let refused = client_pool().call_unary(address, TrafficLane::Bulk, &RequestHead::Raft(Rpc::Append), large).await;

    assert!(matches!(refused, Err(CallError::NotSent(_))));
    assert_eq!(counts.served.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn the_pool_fails_a_request_and_backs_off_if_the_connection_is_refused() {
    // A port that the OS never assigns.
    let closed = "127.0.0.1:1".parse().unwrap();
    let pool = client_pool();
    let ask = || pool.call_unary(closed, TrafficLane::Urgent, &RequestHead::Raft(Rpc::Heartbeat), Bytes::new());

    let first = ask().await;
    let second = ask().await;

    assert!(matches!(&first, Err(CallError::NotSent(why)) if why.contains("refused")), "{first:?}");
    assert_eq!(first, second);
}

#[tokio::test]
async fn a_request_times_out_if_the_peer_accepts_the_connection_but_never_responds() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let silent = tokio::spawn(async move {
        let mut kept = Vec::new();
        loop {
            kept.push(listener.accept().await);
        }
    });
    let pool = client_pool();
    let began = tokio::time::Instant::now();
    tokio::time::pause();

    let answer = pool.call_unary(address, TrafficLane::Urgent, &RequestHead::Raft(Rpc::Heartbeat), Bytes::new()).await;

    assert!(matches!(answer, Err(CallError::NotSent(_))), "{answer:?}");
    assert!(began.elapsed() < Duration::from_secs(4), "{:?}", began.elapsed());
    silent.abort();
}

#[tokio::test]
async fn a_request_times_out_if_the_peer_goes_silent_after_the_handshake() {
    let (address, _) = start_echo_server(EchoHandlers::default()).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let between = listener.local_addr().unwrap();
    let (silence, mut silenced) = tokio::sync::watch::channel(false);
    tokio::spawn(async move {
        let mut here = listener.accept().await.unwrap().0;
        let mut there = tokio::net::TcpStream::connect(address).await.unwrap();
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut here, &mut there) => {}
            _ = silenced.wait_for(|silent| *silent) => {}
        }
        // The connection stays open, but no more data is forwarded.
        std::future::pending::<()>().await;
    });
    let pool = client_pool();
    let ask = || pool.call_unary(between, TrafficLane::Urgent, &RequestHead::Raft(Rpc::Heartbeat), Bytes::new());
    let connecting = tokio::time::Instant::now();
    assert!(ask().await.is_ok());
    let pause = agent_runtime::silence::ordinary_pause(connecting.elapsed());
    silence.send(true).unwrap();
    tokio::time::pause();
    let began = tokio::time::Instant::now();

    let answer = ask().await;

    assert!(matches!(answer, Err(CallError::Lost(_))), "{answer:?}");
    assert!(began.elapsed() < Duration::from_secs(16) + 2 * pause, "{:?}", began.elapsed());
}

/// Before the handshake, a peer may send only one small request.
#[tokio::test]
async fn an_unidentified_peer_may_send_only_a_small_handshake() {
    let (address, counts) = start_echo_server(EchoHandlers::default()).await;
    let cases = [
        (FrameKind::Whole, vec![9; 100]),
        (FrameKind::Whole, encode(&RequestHead::Raft(Rpc::Append))),
        (FrameKind::Begin, vec![0; 9]),
    ];

    for (kind, body) in cases {
        let mut raw = RawConnection::open(address).await;
        raw.send(kind, 1, &body).await;
        assert_eq!(raw.read_response_id().await, Err(MISSING_HANDSHAKE_MESSAGE.to_owned()));
        assert_eq!(raw.next().await, None);
    }
    let mut raw = RawConnection::open(address).await;
    raw.send(FrameKind::Whole, 1, &encode_hello(&"n".repeat(5000))).await;
    assert_eq!(raw.next().await, None);
    assert_eq!(counts.refused.load(Ordering::Relaxed), 4);
}

#[tokio::test]
async fn a_peer_that_sends_no_handshake_is_disconnected() {
    let (address, counts) = start_echo_server(EchoHandlers::default()).await;
    let mut silent = tokio::net::TcpStream::connect(address).await.unwrap();
    silent.write_all(&PREAMBLE[..7]).await.unwrap();
    tokio::time::pause();
    let mut answer = Vec::new();
    // Ignore the result, because the connection may end with either EOF or a reset.
    let _ = silent.read_to_end(&mut answer).await;
    while counts.refused.load(Ordering::Relaxed) == 0 {
        tokio::task::yield_now().await;
    }
}
