// SPDX-License-Identifier: Apache-2.0
//! A simulated API server with paged lists and watches, and the objects of a remote cluster. It has no CRDs.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::support::pod;

/// A remote Secret whose kubeconfig has these fields for its user.
pub fn remote_secret(cluster: &str, server: &str, user: &Value) -> Value {
    let kubeconfig = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}],
        "clusters": [{"name": "c", "cluster": {"server": server}}], "users": [{"name": "c", "user": user}],
    });
    json!({
        "apiVersion": "v1", "kind": "Secret", "stringData": {cluster: kubeconfig.to_string()},
        "metadata": {"name": cluster, "namespace": "istio-system", "labels": {"istio/multiCluster": "true"}},
    })
}

/// A Service in `shop` for the pods of `app`, with this value of the label `istio.io/global`.
pub fn service(app: &str, address: &str, global: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": app, "namespace": "shop", "labels": {"istio.io/global": global}},
        "spec": {"clusterIP": address, "selector": {"app": app}, "ports": [{"name": "http", "port": 80}]},
    })
}

/// A pod of `app` in `shop` that is in the mesh.
pub fn replica(app: &str, number: usize, address: &str) -> Value {
    let name = format!("{app}-{number}");
    let mut pod = pod("shop", &name, app, "b", &name, address);
    pod["metadata"]["labels"]["app"] = app.into();
    pod["metadata"]["annotations"] = json!({"ambient.istio.io/redirection": "enabled"});
    pod
}

#[derive(Clone, Copy, Default, PartialEq)]
pub enum Mode {
    #[default]
    Serving,
    /// New requests get 401. Open watches continue, as on a real server.
    Unauthorized,
    /// Connections stay open, and nothing is sent.
    Silent,
}

#[derive(Default)]
struct State {
    mode: Mode,
    /// By resource and name.
    objects: BTreeMap<(String, String), String>,
    /// The resource and the watch event of each resource version.
    events: Vec<(String, String)>,
    /// Watches from before this resource version have expired.
    compacted: usize,
}

/// Serves until its runtime ends. All namespaced objects must be in one namespace.
pub struct ApiServer {
    address: SocketAddr,
    state: watch::Sender<State>,
}

impl ApiServer {
    pub async fn start(objects: impl IntoIterator<Item = Value>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let server = Self {
            address: listener.local_addr().expect("an address"),
            state: watch::Sender::default(),
        };
        objects.into_iter().for_each(|object| server.put(object));
        let state = server.state.subscribe();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve(socket, state.clone()));
            }
        });
        server
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn set_mode(&self, mode: Mode) {
        self.state.send_modify(|state| state.mode = mode);
    }

    pub fn put(&self, mut object: Value) {
        self.state.send_modify(|state| {
            object["metadata"]["resourceVersion"] = (state.events.len() + 1).to_string().into();
            let event = format!("{{\"type\":\"MODIFIED\",\"object\":{object}}}\n");
            state.events.push((key(&object).0, event));
            state.objects.insert(key(&object), object.to_string());
        });
    }

    /// Deletes an object and ends all watches with 410 Gone, so that only a new list shows the deletion.
    pub fn delete_without_event(&self, object: &Value) {
        self.state.send_modify(|state| {
            state.objects.remove(&key(object));
            state.events.push(Default::default());
            state.compacted = state.events.len();
        });
    }
}

fn key(object: &Value) -> (String, String) {
    let text = |value: &Value| value.as_str().expect("a string").to_lowercase();
    (
        text(&object["kind"]) + "s",
        text(&object["metadata"]["name"]),
    )
}

fn status(code: u16, reason: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": "test"})
}

async fn serve(socket: TcpStream, mut state: watch::Receiver<State>) -> io::Result<()> {
    let mut socket = BufReader::new(socket);
    let mut head = String::new();
    while socket.read_line(&mut head).await? > 2 {}
    let target = head.split(' ').nth(1).unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let resource = path.rsplit('/').next().unwrap_or_default();
    let parameter = |name: &str| {
        query
            .split('&')
            .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    };
    let number = |name: &str| parameter(name).and_then(|text| text.parse::<usize>().ok());
    let mode = state
        .wait_for(|state| state.mode != Mode::Silent)
        .await
        .map_err(io::Error::other)?
        .mode;
    let (code, body) = match mode {
        Mode::Unauthorized => (401, status(401, "Unauthorized").to_string()),
        _ if path.contains("customresourcedefinitions") => {
            (404, status(404, "NotFound").to_string())
        }
        _ if parameter("watch").is_some() => (200, String::new()),
        _ => (
            200,
            page(
                &state.borrow(),
                resource,
                parameter("continue"),
                number("limit").unwrap_or(usize::MAX),
            ),
        ),
    };
    socket
        .write_all(format!("HTTP/1.1 {code} \r\nConnection: close\r\n\r\n{body}").as_bytes())
        .await?;
    let Some(mut version) = number("resourceVersion").filter(|_| body.is_empty()) else {
        return Ok(());
    };
    loop {
        let events = {
            let is_due = |state: &State| state.mode != Mode::Silent && state.events.len() > version;
            let state = state.wait_for(is_due).await.map_err(io::Error::other)?;
            let events = state.events[version..]
                .iter()
                .filter(|(of, _)| of == resource);
            let events: String = events.map(|(_, event)| event.as_str()).collect();
            let is_current = version >= state.compacted;
            version = state.events.len();
            is_current.then_some(events)
        };
        let Some(events) = events else {
            let gone = format!(
                "{{\"type\":\"ERROR\",\"object\":{}}}\n",
                status(410, "Expired")
            );
            return socket.write_all(gone.as_bytes()).await;
        };
        socket.write_all(events.as_bytes()).await?;
    }
}

/// `from` is the name of the page's first object.
fn page(state: &State, resource: &str, from: Option<&str>, limit: usize) -> String {
    let from = (resource.to_owned(), from.unwrap_or_default().to_owned());
    let mut objects = state
        .objects
        .range(from..)
        .take_while(|((of, _), _)| of == resource);
    let items: Vec<&str> = objects
        .by_ref()
        .take(limit)
        .map(|(_, object)| object.as_str())
        .collect();
    let next = objects.next().map(|((_, name), _)| name);
    let metadata = json!({"resourceVersion": state.events.len().to_string(), "continue": next});
    format!(
        r#"{{"apiVersion":"v1","kind":"List","metadata":{metadata},"items":[{}]}}"#,
        items.join(",")
    )
}
