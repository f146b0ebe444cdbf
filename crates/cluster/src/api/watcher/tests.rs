// SPDX-License-Identifier: Apache-2.0
//! Watcher tests against a scripted API server, for cases that take minutes to occur with a real one.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::*;
use crate::{Api, Batch, Connection, Event, Source};

/// The lines of one response, and whether the connection closes after them.
struct ScriptedResponse {
    lines: Vec<Value>,
    ends: bool,
}

/// Sends the responses in order. One that does not end keeps its connection open forever.
async fn serve(
    listener: TcpListener,
    responses: Vec<ScriptedResponse>,
    requests: Arc<Mutex<Vec<String>>>,
) {
    for response in responses {
        let (mut client, _) = listener.accept().await.unwrap();
        let request = read_request_line(&mut client).await;
        requests.lock().unwrap().push(request);
        let mut text =
            "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n"
                .to_owned();
        for line in response.lines {
            text += &format!("{line}\n");
        }
        client.write_all(text.as_bytes()).await.unwrap();
        if !response.ends {
            return std::future::pending().await;
        }
    }
}

/// Reads the request head and returns the request line.
async fn read_request_line(client: &mut TcpStream) -> String {
    let mut read = Vec::new();
    while !read.ends_with(b"\r\n\r\n") {
        read.push(client.read_u8().await.unwrap());
    }
    let read = String::from_utf8(read).unwrap();
    read.lines().next().unwrap_or_default().to_owned()
}

fn pod(event: &str, name: &str, version: u32) -> Value {
    json!({"type": event, "object": {
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "shop", "uid": name, "resourceVersion": version.to_string()},
        "spec": {"containers": []}, "status": {"message": version.to_string()},
    }})
}

fn bookmark(version: u32, complete: bool) -> Value {
    let mut bookmark = json!({"type": "BOOKMARK", "object": {
        "apiVersion": "v1", "kind": "Pod", "metadata": {"resourceVersion": version.to_string()},
    }});
    if complete {
        bookmark["object"]["metadata"]["annotations"] =
            json!({"k8s.io/initial-events-end": "true"});
    }
    bookmark
}

fn expired() -> Value {
    json!({"type": "ERROR", "object": {
        "apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "Expired", "code": 410,
        "message": "too old resource version",
    }})
}

/// The events of a batch, as `+name` and `-name`.
fn summary(batch: &Batch) -> BTreeSet<String> {
    let event = |event: Event| match event {
        Event::Applied(object) => format!("+{}", object.name()),
        Event::Deleted(key) => format!("-{}", key.name),
    };
    batch.events.iter().map(event).collect()
}

/// Watches pods on a scripted server. Also returns the requests that the server received, and its task.
async fn watch_pods(
    responses: Vec<ScriptedResponse>,
) -> (Source, Arc<Mutex<Vec<String>>>, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = format!("http://{}", listener.local_addr().unwrap());
    let requests = Arc::new(Mutex::new(Vec::new()));
    let serving = tokio::spawn(serve(listener, responses, requests.clone()));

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
    let source = Api::open(&connection, [WatchSpec::all(Kind::Pod)]).unwrap();

    (source, requests, serving)
}

#[tokio::test]
async fn any_failure_of_a_streamed_list_is_followed_by_a_plain_list() {
    let error_event = |code: u32| {
        let mut line = expired();
        line["object"]["code"] = code.into();
        vec![line]
    };
    let truncated = vec![pod("ADDED", "gone", 3)];
    for lines in [
        error_event(500),
        error_event(403),
        error_event(429),
        truncated,
    ] {
        let list =
            json!({"metadata": {"resourceVersion": "7"}, "items": [pod("", "a", 7)["object"]]});
        let responses = [lines, vec![list]].map(|lines| ScriptedResponse { lines, ends: true });
        let (mut source, requests, serving) = watch_pods(responses.into()).await;
        let batch = tokio::time::timeout(Duration::from_secs(60), source.next()).await;
        assert_eq!(summary(&batch.expect("a batch")), ["+a".to_owned()].into());
        let requests = requests.lock().unwrap().clone();
        assert!(
            requests[0].contains("sendInitialEvents=true"),
            "{requests:?}"
        );
        assert!(requests[1].contains("limit="), "{requests:?}");
        serving.abort();
    }
}

#[tokio::test]
async fn expired_watch_causes_one_relist_and_no_spurious_deletes() {
    let ends = |lines: Vec<Value>| ScriptedResponse { lines, ends: true };
    let responses = vec![
        // No bookmark follows the first, so the watch resumes from the last event's resource version.
        ends(vec![
            pod("ADDED", "a", 7),
            pod("ADDED", "b", 5),
            bookmark(10, true),
            pod("MODIFIED", "b", 12),
        ]),
        // That resource version has expired in the meantime.
        ends(vec![expired()]),
        ends(vec![
            pod("ADDED", "b", 12),
            pod("ADDED", "c", 11),
            bookmark(30, true),
            // No pod changes for a long time.
            bookmark(90, false),
        ]),
        ScriptedResponse {
            lines: vec![pod("MODIFIED", "c", 91)],
            ends: false,
        },
    ];
    let (mut source, requests, serving) = watch_pods(responses).await;

    let mut batches: Vec<Vec<String>> = Vec::new();
    while !batches.concat().contains(&"+c 91".to_owned()) {
        let next = tokio::time::timeout(Duration::from_secs(60), source.next());
        let batch = next.await.expect("a batch");
        let mut lines: Vec<String> = summary(&batch).into_iter().collect();
        for event in batch.events.iter() {
            if let Event::Applied(crate::Object::Pod(pod)) = event {
                let message = pod
                    .status
                    .as_ref()
                    .and_then(|status| status.message.clone());
                let name = pod.metadata.name.clone().unwrap_or_default();
                lines.push(format!("+{name} {}", message.unwrap_or_default()));
            }
        }
        batches.push(lines);
    }
    serving.abort();
    // The first batch is complete, `a` is deleted only by the relist that lacks it, and `b` is published once per
    // change.
    let all = batches.concat();
    let count = |expected: &str| all.iter().filter(|line| *line == expected).count();
    assert!(batches[0].contains(&"+a".to_owned()) && batches[0].contains(&"+b".to_owned()));
    assert_eq!(
        (count("-a"), count("-b"), count("-c")),
        (1, 0, 0),
        "{batches:?}"
    );
    assert_eq!(count("+b 12"), 1, "{batches:?}");

    let requests = requests.lock().unwrap().clone();
    let expected = [
        "sendInitialEvents=true",
        "resourceVersion=12 ",
        "sendInitialEvents=true",
        "resourceVersion=90 ",
    ];
    assert_eq!(requests.len(), expected.len(), "{requests:?}");
    for (request, expected) in requests.iter().zip(expected) {
        assert!(request.contains(expected), "{request} lacks {expected}");
    }
}
