//! Tests of gossip pools over real loopback sockets, including invalid input from non-members.

use std::net::Ipv4Addr;

use agent_gossip::{Key, KeyOperation, Status};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;

/// A running member, which stops when dropped.
struct TestMember {
    handle: GossipHandle,
    address: SocketAddr,
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

async fn start_member_with_settings(name: &str, change: impl FnOnce(&mut PoolSettings)) -> TestMember {
    let env = Env::real();
    let id = env.uuid();
    let identity =
        MemberIdentity { name: name.to_owned(), id, datacenter: "dc1".to_owned(), ..MemberIdentity::default() };
    let mut settings = PoolSettings::lan(identity, SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    change(&mut settings);
    let bound = bind(&env, settings.bind).await.expect("a free port");
    let address = bound.address;
    let (stop, stopped) = watch::channel(false);
    let mut tasks = JoinSet::new();
    let deps = Deps { env, settings, bound, local: Box::new(|| Arc::new(LocalView::default())) };
    let handle = start(deps, &mut tasks, &stopped).await.expect("a pool in memory starts");
    TestMember { handle, address, stop, tasks }
}

async fn start_member(name: &str) -> TestMember {
    start_member_with_settings(name, |_| {}).await
}

/// Waits until the named member has this status, and returns the roster.
async fn wait_for_status(pool: &GossipHandle, name: &str, status: Status) -> Arc<Roster> {
    let mut roster = pool.roster();
    while !roster.members.iter().any(|member| *member.profile.name == *name && member.status == status) {
        roster = pool.wait_for_roster_change(roster.version).await;
    }
    roster
}

#[tokio::test]
async fn a_lone_member_schedules_no_timer() {
    let alone = start_member("alone").await;
    assert_eq!(alone.handle.inspect(|pool| pool.next_timer_deadline()).await, Ok(None));
    assert_eq!(alone.handle.roster().members.len(), 1);
}

#[tokio::test]
async fn members_see_each_other_join_and_leave() {
    let one = start_member("one").await;
    let two = start_member("two").await;
    assert_eq!(two.handle.join(&[one.address.to_string()]).await, Ok(1));
    wait_for_status(&one.handle, "two", Status::Alive).await;
    two.handle.leave().await.expect("it is running");
    let roster = wait_for_status(&one.handle, "two", Status::Left).await;
    assert_eq!(roster.members.len(), 2);
}

#[tokio::test]
async fn a_refused_join_is_reported_with_consuls_message() {
    let one = start_member("one").await;
    let gone = start_member("gone").await;
    let address = gone.address;
    drop((gone.stop, gone.tasks));
    let error = one.handle.join(&[address.to_string()]).await.expect_err("nobody is there").to_string();
    let reason = format!("Failed to join 127.0.0.1: dial tcp {address}: connect: connection refused");
    assert_eq!(error, format!("1 error occurred:\n\t* {reason}\n\n"));
}

#[tokio::test]
async fn a_malformed_frame_is_counted_and_the_stream_is_closed() {
    let one = start_member("one").await;
    let mut stream = TcpStream::connect(one.address).await.expect("it listens");
    stream.write_all(&[0, 0, 0, 4, 1, 2, 3, 4]).await.expect("it reads");
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.expect("it closes the stream");
    // The frame is counted as malformed.
    assert_eq!(one.handle.inspect(|pool| pool.counters().malformed).await, Ok(1));
}

#[tokio::test]
async fn an_oversized_frame_is_not_read() {
    let one = start_member("one").await;
    let mut stream = TcpStream::connect(one.address).await.expect("it listens");
    stream.write_all(&u32::MAX.to_be_bytes()).await.expect("it reads");
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.expect("it closes the stream");
    assert!(answer.is_empty());
    wait_for_malformed_messages(&one.handle, 1).await;
}

/// Waits until the count of malformed messages reaches `count`.
async fn wait_for_malformed_messages(pool: &GossipHandle, count: u64) {
    while pool.inspect(|pool| pool.counters().malformed).await.expect("it is running") < count {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_truncated_frame_is_counted_as_malformed_but_a_port_probe_is_not() {
    let one = start_member("one").await;
    for sent in [b"".as_slice(), b"\0\0", b"\0\0\x01\0half"] {
        let mut stream = TcpStream::connect(one.address).await.expect("it listens");
        stream.write_all(sent).await.expect("it reads");
        stream.shutdown().await.expect("it is open");
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.expect("it closes the stream");
        assert!(answer.is_empty());
    }
    wait_for_malformed_messages(&one.handle, 2).await;
    assert_eq!(one.handle.inspect(|pool| pool.counters().malformed).await, Ok(2));
}

#[tokio::test]
async fn a_stalled_stream_times_out() {
    let one = start_member("one").await;
    let mut silent = TcpStream::connect(one.address).await.expect("it listens");
    silent.write_all(&[0]).await.expect("it reads");
    tokio::time::pause();
    let mut answer = Vec::new();
    silent.read_to_end(&mut answer).await.expect("it closes the stream");
    wait_for_malformed_messages(&one.handle, 1).await;
}

#[tokio::test]
async fn an_oversized_datagram_is_rejected() {
    let one = start_member("one").await;
    let stranger = tokio::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a free port");
    // Build a message with a body of 0xff00 bytes, and send only its first 9,000 bytes. The datagram therefore contains
    // no complete message.
    let message = [b"L\x01\x00\x07lan.dc1\xff\x00".as_slice(), &[7; 0xff00]].concat();
    stranger.send_to(&message[..9000], one.address).await.expect("it is sent");
    wait_for_malformed_messages(&one.handle, 1).await;
}

#[tokio::test]
async fn inbound_streams_are_limited_per_address() {
    let one = start_member("one").await;
    let mut silent = Vec::new();
    for _ in 0..16 {
        silent.push(TcpStream::connect(one.address).await.expect("it listens"));
    }
    let mut late = TcpStream::connect(one.address).await.expect("it listens");
    let mut answer = Vec::new();
    // The gossip member closes the stream. Ignore the result of the read, which may be EOF or a connection reset.
    let _ = late.read_to_end(&mut answer).await;
    assert_eq!((answer.len(), one.handle.refused_stream_count()), (0, 1));
    drop(silent);
}

#[tokio::test]
async fn every_member_responds_when_the_gossip_keys_are_listed() {
    let key = Key::new(&[1; 16]).expect("16 bytes");
    let with_key = |settings: &mut PoolSettings| settings.key = Some(Key::new(&[1; 16]).expect("16 bytes"));
    let one = start_member_with_settings("one", with_key).await;
    let two = start_member_with_settings("two", with_key).await;
    assert_eq!(two.handle.join(&[one.address.to_string()]).await, Ok(1));
    wait_for_status(&one.handle, "two", Status::Alive).await;
    let report = one.handle.run_keyring_operation(KeyOperation::List).await.expect("it is running");
    assert_eq!((report.members, report.keys.get(&key), report.silent.len()), (2, Some(&2), 0));
}

#[tokio::test]
async fn a_bind_error_names_the_address_and_the_setting() {
    let one = start_member("one").await;
    let error = bind(&Env::real(), one.address).await.map(|_| ()).expect_err("the port is in use").to_string();
    assert!(error.contains(&one.address.to_string()) && error.contains("ports.serf_lan"), "{error}");
}
