// SPDX-License-Identifier: Apache-2.0
//! Tests the ZDS server against fake ztunnels.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use capture::Netns;
use capture::seqpacket::SeqPacket;
use prost::Message;
use proto::zds::WorkloadRequest;
use proto::zds::workload_request::Payload;
use redirect::zds::server::{PodAcks, ZdsServer};
use redirect::zds::session::{DesiredPod, DesiredPods, PodIntent};
use tokio::sync::watch;

const HELLO: &[u8] = &[0x08, 0x01];
const ACK: &[u8] = &[0x0a, 0x00];

struct Agent {
    desired: watch::Sender<Option<Arc<DesiredPods>>>,
    acks: watch::Receiver<PodAcks>,
    dir: tempfile::TempDir,
}

impl Agent {
    fn start(desired: Option<DesiredPods>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (sender, receiver) = watch::channel(desired.map(Arc::new));
        let (server, acks) = ZdsServer::bind(dir.path().join("zds.sock"), receiver).unwrap();
        tokio::spawn(server.run());
        Self {
            desired: sender,
            acks,
            dir,
        }
    }

    fn set_desired(&self, desired: DesiredPods) {
        self.desired.send_replace(Some(Arc::new(desired)));
    }

    async fn wait_for_ack(&mut self, uid: &str, error: &str) {
        let is_acked = |acks: &PodAcks| acks.get(uid).is_some_and(|ack| ack.error == error);
        with_timeout(self.acks.wait_for(is_acked)).await.unwrap();
    }
}

struct FakeZtunnel(SeqPacket);

impl FakeZtunnel {
    fn connect(dir: &Path) -> Self {
        Self(SeqPacket::connect(dir.join("zds.sock")).unwrap())
    }

    async fn handshake(dir: &Path) -> Self {
        let ztunnel = Self::connect(dir);
        ztunnel.send(HELLO).await;
        ztunnel
    }

    async fn send(&self, bytes: &[u8]) {
        self.0.send(bytes, None).await.unwrap();
    }

    async fn nack(&self, error: &str) {
        let ack = proto::zds::WorkloadResponse {
            payload: Some(proto::zds::workload_response::Payload::Ack(
                proto::zds::Ack {
                    error: error.into(),
                    release: None,
                },
            )),
        };
        self.send(&ack.encode_to_vec()).await;
    }

    /// Receives and summarizes the next request. Asserts that only `add` carries a netns descriptor.
    async fn recv(&self) -> String {
        let mut packet = with_timeout(self.0.recv(1024)).await.unwrap();
        assert!(!packet.truncated);
        if packet.is_eof() {
            return "closed".into();
        }
        let request = WorkloadRequest::decode(packet.bytes.as_slice()).unwrap();
        let (summary, fds) = match request.payload.unwrap() {
            Payload::Add(add) => {
                let info = add.workload_info.unwrap();
                (
                    format!(
                        "add {} {}/{} {}",
                        add.uid, info.namespace, info.name, info.service_account
                    ),
                    1,
                )
            }
            Payload::Keep(keep) => (format!("keep {}", keep.uid), 0),
            Payload::Del(del) => (format!("del {}", del.uid), 0),
            Payload::Release(release) => (format!("release {}", release.uid), 0),
            Payload::SnapshotSent(_) => ("snapshot".into(), 0),
        };
        assert_eq!(packet.fds.len(), fds, "{summary}");
        for fd in packet.fds.drain(..) {
            Netns::from_fd(fd).unwrap();
        }
        summary
    }

    async fn expect(&self, expected: &str) {
        assert_eq!(self.recv().await, expected);
    }

    async fn expect_and_ack(&self, expected: &str) {
        self.expect(expected).await;
        self.send(ACK).await;
    }

    async fn expect_nothing(&self) {
        let received = tokio::time::timeout(Duration::from_millis(150), self.recv()).await;
        assert!(received.is_err(), "{received:?}");
    }
}

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future)
        .await
        .expect("nothing happened for 60 s")
}

fn pod(netns: Option<Netns>) -> DesiredPod {
    DesiredPod {
        name: "web".into(),
        namespace: "shop".into(),
        service_account: "clerk".into(),
        netns,
        intent: PodIntent::Serve,
        holds_syns: false,
    }
}

fn pod_with_netns() -> DesiredPod {
    pod(Some(Netns::create().expect(
        "creating a network namespace needs root, or `unshare -Urnm`",
    )))
}

fn desired<const N: usize>(pods: [(&str, DesiredPod); N]) -> DesiredPods {
    pods.map(|(uid, pod)| (uid.to_owned(), pod)).into()
}

#[tokio::test]
async fn the_snapshot_comes_first_and_one_message_at_a_time() {
    let mut agent = Agent::start(Some(desired([
        ("a", pod_with_netns()),
        ("b", pod(None)),
        ("c", pod_with_netns()),
    ])));
    let ztunnel = FakeZtunnel::handshake(agent.dir.path()).await;
    ztunnel.expect("add a shop/web clerk").await;
    ztunnel.expect_nothing().await;
    ztunnel.send(ACK).await;
    ztunnel.expect_and_ack("keep b").await;
    ztunnel.expect_and_ack("add c shop/web clerk").await;
    ztunnel.expect_and_ack("snapshot").await;
    agent.wait_for_ack("a", "").await;
    agent.wait_for_ack("c", "").await;
    ztunnel.expect_nothing().await;
}

#[tokio::test]
async fn nothing_is_sent_before_the_initial_cluster_sync() {
    let agent = Agent::start(None);
    let ztunnel = FakeZtunnel::handshake(agent.dir.path()).await;
    ztunnel.expect_nothing().await;
    agent.set_desired(DesiredPods::new());
    ztunnel.expect_and_ack("snapshot").await;
}

#[tokio::test]
async fn changes_follow_the_snapshot() {
    let agent = Agent::start(Some(DesiredPods::new()));
    let ztunnel = FakeZtunnel::handshake(agent.dir.path()).await;
    ztunnel.expect_and_ack("snapshot").await;
    agent.set_desired(desired([("a", pod_with_netns())]));
    ztunnel.expect_and_ack("add a shop/web clerk").await;
    agent.set_desired(DesiredPods::new());
    ztunnel.expect_and_ack("del a").await;
}

#[tokio::test]
async fn a_rejected_pod_is_retried() {
    let mut agent = Agent::start(Some(desired([("a", pod_with_netns())])));
    let ztunnel = FakeZtunnel::handshake(agent.dir.path()).await;
    ztunnel.expect("add a shop/web clerk").await;
    ztunnel.nack("port 15001 is taken").await;
    ztunnel.expect_and_ack("snapshot").await;
    agent.wait_for_ack("a", "port 15001 is taken").await;
    ztunnel.expect_and_ack("add a shop/web clerk").await;
    agent.wait_for_ack("a", "").await;
}

#[tokio::test]
async fn a_ztunnel_that_reconnects_gets_the_snapshot_again() {
    let agent = Agent::start(Some(desired([("a", pod_with_netns())])));
    let ztunnel = FakeZtunnel::handshake(agent.dir.path()).await;
    ztunnel.expect("add a shop/web clerk").await;
    drop(ztunnel);
    let ztunnel = FakeZtunnel::handshake(agent.dir.path()).await;
    ztunnel.expect_and_ack("add a shop/web clerk").await;
    ztunnel.expect_and_ack("snapshot").await;
}

#[tokio::test]
async fn the_newest_ztunnel_gets_new_pods_and_all_get_removals() {
    let a = pod_with_netns();
    let agent = Agent::start(Some(desired([("a", a.clone())])));
    let old = FakeZtunnel::handshake(agent.dir.path()).await;
    old.expect_and_ack("add a shop/web clerk").await;
    old.expect_and_ack("snapshot").await;
    let new = FakeZtunnel::handshake(agent.dir.path()).await;
    new.expect_and_ack("add a shop/web clerk").await;
    new.expect_and_ack("snapshot").await;
    let b = pod_with_netns();
    agent.set_desired(desired([("a", a), ("b", b.clone())]));
    new.expect_and_ack("add b shop/web clerk").await;
    old.expect_nothing().await;
    agent.set_desired(desired([("b", b)]));
    new.expect_and_ack("del a").await;
    old.expect_and_ack("del a").await;
    // Once the newest ztunnel disconnects, the older one takes over and catches up.
    drop(new);
    old.expect_and_ack("add b shop/web clerk").await;
}

#[tokio::test]
async fn a_protocol_error_closes_only_that_connection() {
    let agent = Agent::start(Some(DesiredPods::new()));
    let good = FakeZtunnel::handshake(agent.dir.path()).await;
    good.expect_and_ack("snapshot").await;

    let no_hello = FakeZtunnel::connect(agent.dir.path());
    no_hello.send(&[0xff; 8]).await;
    no_hello.expect("closed").await;

    let bad_ack = FakeZtunnel::handshake(agent.dir.path()).await;
    bad_ack.expect("snapshot").await;
    bad_ack.send(&[0x12, 0x00]).await;
    bad_ack.expect("closed").await;

    let extra_ack = FakeZtunnel::handshake(agent.dir.path()).await;
    extra_ack.expect_and_ack("snapshot").await;
    extra_ack.send(ACK).await;
    extra_ack.expect("closed").await;

    let oversized = FakeZtunnel::handshake(agent.dir.path()).await;
    oversized.expect("snapshot").await;
    oversized.send(&[0x0a; 4000]).await;
    oversized.expect("closed").await;

    agent.set_desired(desired([("a", pod_with_netns())]));
    good.expect_and_ack("add a shop/web clerk").await;
}

#[tokio::test]
async fn a_ztunnel_without_a_hello_or_an_ack_is_disconnected_after_five_seconds() {
    let agent = Agent::start(Some(DesiredPods::new()));
    let no_hello = FakeZtunnel::connect(agent.dir.path());
    let no_ack = FakeZtunnel::handshake(agent.dir.path()).await;
    no_ack.expect("snapshot").await;
    no_hello.expect("closed").await;
    no_ack.expect("closed").await;
}

#[tokio::test]
async fn an_oversized_pod_message_does_not_block_other_pods() {
    let mut oversized = pod_with_netns();
    oversized.name = "x".repeat(2000);
    let mut agent = Agent::start(Some(desired([("a", oversized), ("b", pod_with_netns())])));
    let ztunnel = FakeZtunnel::handshake(agent.dir.path()).await;
    ztunnel.expect_and_ack("add b shop/web clerk").await;
    ztunnel.expect_and_ack("snapshot").await;
    let too_long = |acks: &PodAcks| {
        acks.get("a")
            .is_some_and(|ack| ack.error.contains("more than 1024"))
    };
    with_timeout(agent.acks.wait_for(too_long)).await.unwrap();
}
