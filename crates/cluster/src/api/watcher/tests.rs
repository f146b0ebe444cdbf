// SPDX-License-Identifier: Apache-2.0
//! Watcher tests against a scripted API server, for cases that take minutes to occur with a real one.

use kinds::{Batch, Event, Kind};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Duration, timeout};

use crate::{Api, Connection, Key, Resource, Source, Store, WatchSpec};

const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// A source, and the server that it is connected to.
struct Fixture<S = Source> {
    source: S,
    listener: TcpListener,
}

impl<S> Fixture<S> {
    async fn start(open: impl FnOnce(&Connection) -> S) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("http://{}", listener.local_addr().unwrap());
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kubeconfig");
        let file = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": server}}],
            "users": [{"name": "test", "user": {}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        });
        std::fs::write(&path, file.to_string()).unwrap();
        let connection = Connection::kubeconfig(&path).await.unwrap();
        let source = open(&connection);
        Self { source, listener }
    }

    /// Responds to the next request, whose head must contain the given texts. The response ends when the returned
    /// connection is dropped.
    async fn respond(&self, expected: &[&str], status: u16, lines: &[String]) -> TcpStream {
        let accepted = timeout(HANG_TIMEOUT, self.listener.accept()).await;
        let (mut client, _) = accepted.expect("a request").unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(client.read_u8().await.unwrap().into());
        }
        for expected in expected {
            assert!(head.contains(expected), "{head} lacks {expected}");
        }
        let body: String = lines.iter().flat_map(|line| [line, "\n"]).collect();
        let response = format!("HTTP/1.1 {status} \r\nConnection: close\r\n\r\n{body}");
        client.write_all(response.as_bytes()).await.unwrap();
        client
    }

    async fn list(&self, items: &[String], version: u32) {
        self.respond(&["limit=250 "], 200, &[page(items, version, "")])
            .await;
    }

    async fn watch(&self, from: u32, events: &[String]) -> TcpStream {
        let from = format!("resourceVersion={from} ");
        self.respond(
            &["watch=true", "allowWatchBookmarks=true", &from],
            200,
            events,
        )
        .await
    }
}

impl Fixture {
    async fn new(spec: WatchSpec) -> Self {
        Self::start(|connection| Api::open(connection, [spec]).unwrap()).await
    }

    /// Watches pods, and serves pod `a` in the first list, at resource version 10.
    async fn synced() -> Self {
        let mut fixture = Self::new(WatchSpec::all(Kind::Pod)).await;
        fixture.list(&[pod("a", 7)], 10).await;
        assert_eq!(fixture.changes().await, ["+a"]);
        fixture
    }

    async fn batch(&mut self) -> Batch {
        timeout(HANG_TIMEOUT, self.source.next())
            .await
            .expect("a batch")
    }

    async fn changes(&mut self) -> Vec<String> {
        changes(&self.batch().await)
    }
}

/// The events of a batch, as `+name` and `-name`.
fn changes(batch: &Batch) -> Vec<String> {
    let event = |event: Event| match event {
        Event::Applied(object) => format!("+{}", object.name()),
        Event::Deleted(key) => format!("-{}", key.name),
    };
    batch.events.iter().map(event).collect()
}

fn pod(name: &str, version: u32) -> String {
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "shop", "uid": name, "resourceVersion": version.to_string()},
        "spec": {"containers": []}, "status": {"message": version.to_string()},
    });
    pod.to_string()
}

fn page(items: &[String], version: u32, next: &str) -> String {
    let metadata = json!({"resourceVersion": version.to_string(), "continue": next});
    format!(
        r#"{{"kind":"PodList","apiVersion":"v1","metadata":{metadata},"items":[{}]}}"#,
        items.join(",")
    )
}

fn event(kind: &str, object: impl std::fmt::Display) -> String {
    format!(r#"{{"type":"{kind}","object":{object}}}"#)
}

fn bookmark(version: u32) -> String {
    let metadata = json!({"resourceVersion": version.to_string()});
    event(
        "BOOKMARK",
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata}),
    )
}

fn status(code: u16) -> Value {
    json!({"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code, "reason": "R", "message": "m"})
}

#[tokio::test]
async fn requests_contain_namespace_selectors_and_projection() {
    let spec = WatchSpec::metadata(Kind::Deployment).in_namespace("shop");
    let fixture = Fixture::new(spec.with_fields("metadata.name=a").with_labels("app=web")).await;
    let expect = |own: [&'static str; 2]| {
        let path = "GET /apis/apps/v1/namespaces/shop/deployments?";
        [
            path,
            "fieldSelector=metadata.name%3Da",
            "labelSelector=app%3Dweb",
            own[0],
            own[1],
        ]
    };
    let list = expect(["limit=250", "as=PartialObjectMetadataList;"]);
    fixture.respond(&list, 200, &[page(&[], 7, "")]).await;
    let watch = expect(["resourceVersion=7", "as=PartialObjectMetadata;"]);
    fixture.respond(&watch, 200, &[]).await;
}

#[tokio::test]
async fn any_failure_of_a_list_discards_its_pages_and_restarts_it() {
    let truncated = page(&[pod("b", 3)], 5, "")[..60].to_owned();
    let errors = [500, 403, 429, 410].map(|code| (code, status(code).to_string()));
    for (code, body) in errors.into_iter().chain([(200, truncated)]) {
        let mut fixture = Fixture::new(WatchSpec::all(Kind::Pod)).await;
        fixture
            .respond(&["limit=250 "], 200, &[page(&[pod("gone", 3)], 5, "a+b")])
            .await;
        fixture.respond(&["continue=a%2Bb"], code, &[body]).await;
        fixture
            .respond(&["limit=250 "], 200, &[page(&[pod("a", 7)], 7, "c")])
            .await;
        fixture
            .respond(&["continue=c"], 200, &[page(&[pod("b", 3)], 7, "")])
            .await;
        assert_eq!(fixture.changes().await, ["+a", "+b"], "{code}");
    }
}

#[tokio::test]
async fn expired_watch_causes_one_relist_and_no_spurious_deletes() {
    let mut fixture = Fixture::synced().await;
    fixture.watch(10, &[event("ADDED", pod("b", 12))]).await;
    assert_eq!(fixture.changes().await, ["+b"]);
    // No bookmark followed, so the watch resumes from the last event's resource version, which has expired.
    fixture.watch(12, &[event("ERROR", status(410))]).await;
    fixture.list(&[pod("b", 12), pod("c", 11)], 30).await;
    let mut relisted = fixture.changes().await;
    if relisted.len() < 2 {
        relisted.extend(fixture.changes().await);
    }
    relisted.sort();
    assert_eq!(relisted, ["+c", "-a"]);
    // No pod changes for a long time.
    fixture.watch(30, &[bookmark(90)]).await;
    fixture.watch(90, &[event("MODIFIED", pod("c", 91))]).await;
    assert_eq!(fixture.changes().await, ["+c"]);
    fixture.watch(91, &[event("DELETED", pod("b", 92))]).await;
    assert_eq!(fixture.changes().await, ["-b"]);
}

#[tokio::test]
async fn a_watch_that_cannot_resume_or_may_have_lost_an_event_causes_a_relist() {
    for (code, body) in [
        (410, status(410).to_string()),
        (404, "404 page not found".to_owned()),
        (200, event("LATER", "{}")),
    ] {
        let mut fixture = Fixture::synced().await;
        fixture.respond(&["watch=true"], code, &[body]).await;
        fixture.list(&[], 30).await;
        assert_eq!(fixture.changes().await, ["-a"], "{code}");
    }
}

#[tokio::test]
async fn an_invalid_object_fails_neither_its_list_nor_its_watch() {
    let nested = format!("{}{}", "[".repeat(1000), "]".repeat(1000));
    let invalid = |version| pod("bad", version).replace(r#"{"containers":[]}"#, "7");
    let too_deep = |version| pod("deep", version).replace("[]", &nested);
    let mut fixture = Fixture::new(WatchSpec::all(Kind::Pod)).await;
    fixture
        .list(&[invalid(1), too_deep(2), pod("a", 3)], 10)
        .await;
    let batch = fixture.batch().await;
    assert_eq!(changes(&batch), ["+a"]);
    assert!(
        batch.problems[0]
            .to_string()
            .starts_with("Pod shop/bad: spec"),
        "{batch:?}"
    );
    let events = [invalid(11), too_deep(12), pod("b", 13)].map(|pod| event("MODIFIED", pod));
    fixture.watch(10, &events).await;
    assert_eq!(fixture.changes().await, ["+b"]);
}

#[tokio::test]
async fn a_lasting_failure_is_reported_until_the_watch_resumes_even_without_events() {
    let mut fixture = Fixture::synced().await;
    let batch = loop {
        fixture.respond(&["resourceVersion=10 "], 503, &[]).await;
        if let Ok(batch) = timeout(Duration::from_millis(100), fixture.source.next()).await {
            break batch;
        }
    };
    assert!(batch.events.is_empty());
    let problem = batch.problems[0].to_string();
    assert!(
        problem.starts_with("Pod: watch failed, keeping the last known state: 503"),
        "{problem}"
    );
    let _open = fixture.watch(10, &[]).await;
    assert_eq!(fixture.batch().await, Batch::default());
}

/// An optional store of a resource with two versions.
async fn store() -> Fixture<Store<Value>> {
    const POOLS: Resource = Resource {
        group: "example.com",
        versions: &["v2", "v1"],
        kind: "Pool",
        plural: "pools",
    };
    Fixture::start(|connection| {
        Store::start(
            connection.client().unwrap(),
            WatchSpec::all(&POOLS),
            "invalid",
        )
        .optional()
    })
    .await
}

#[tokio::test]
async fn a_store_lists_the_first_version_that_is_served() {
    let mut fixture = store().await;
    fixture.respond(&["/v2/pools"], 404, &[]).await;
    fixture
        .respond(&["/v1/pools"], 200, &[page(&[pod("a", 1)], 1, "")])
        .await;

    let keys = timeout(HANG_TIMEOUT, fixture.source.changed()).await;
    assert_eq!(keys.unwrap(), [Key::new("shop", "a")].into());
}

#[tokio::test]
async fn an_optional_store_is_empty_until_a_version_is_served() {
    let mut fixture = store().await;
    fixture.respond(&["/v2/pools"], 404, &[]).await;
    fixture.respond(&["/v1/pools"], 404, &[]).await;
    timeout(HANG_TIMEOUT, fixture.source.listed())
        .await
        .unwrap();
    assert!(fixture.source.objects().is_empty());

    fixture
        .respond(&["/v2/pools"], 200, &[page(&[pod("a", 1)], 1, "")])
        .await;
    let keys = timeout(HANG_TIMEOUT, fixture.source.changed()).await;
    assert_eq!(keys.unwrap(), [Key::new("shop", "a")].into());
}
