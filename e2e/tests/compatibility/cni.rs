// SPDX-License-Identifier: Apache-2.0
//! The Unix sockets on a node, and the API between CNI plugin and node agent. During an upgrade the two ends are of
//! different versions, so each is tested without the other.

use std::io::{BufRead as _, BufReader, Read as _, Seek as _, Write as _};
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc;

use anyhow::Result;
use e2e::topology::Node;
use serde_json::{Value, json};

use crate::compatibility::{golden, lab, programs};

const PLUGIN_SOCKET: &str = "pluginevent.sock";

#[test]
fn the_plugin_keeps_its_requests_and_results() {
    let directory = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(directory.path().join(PLUGIN_SOCKET)).unwrap();
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            // The plugin may time out and close the connection. The next round retries.
            _ = serve(&stream.unwrap(), &sender);
        }
    });
    let configuration = json!({
        "cniVersion": "1.1.0",
        "cni_agent_run_dir": directory.path(),
        "cni.dev/valid-attachments": [{"containerID": "c1"}],
        "prevResult": {"ips": [{"interface": 0, "address": "10.0.0.2/24", "gateway": "10.0.0.1"}]},
    });
    let variables = "CNI_CONTAINERID=c1 CNI_NETNS=/run/netns/web CNI_IFNAME=eth0 \
                     CNI_ARGS=K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;K8S_POD_UID=u1";
    golden::check_eventually("cni-plugin", |names| {
        for verb in ["ADD", "CHECK", "DEL", "GC", "STATUS", "VERSION", "INVALID"] {
            let mut input = tempfile::tempfile()?;
            write!(input, "{configuration}")?;
            input.rewind()?;
            let line = format!("CNI_COMMAND={verb} {variables} redirect-cni");
            let output = programs::command(&line).stdin(input).output()?;
            names.add(verb, &format!("(exit={})", output.status.code().unwrap()));
            let result: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            names.add_json(&format!("{verb} result"), &result);
            for version in result["supportedVersions"].as_array().into_iter().flatten() {
                names.add(verb, version.as_str().unwrap());
            }
            if let Some(code) = result.get("code") {
                names.add(verb, &format!("(code={code})"));
            }
            for (route, body) in requests.try_iter() {
                names.add(&format!("{verb} sends {route}"), &body);
            }
        }
        Ok(())
    });
}

/// Emulates the released agent. Reports `METHOD PATH` with each field of the body.
fn serve(mut stream: &UnixStream, requests: &mpsc::Sender<(String, String)>) -> Result<()> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| {
        let line = line.to_ascii_lowercase();
        line.strip_prefix("content-length: ")?.parse().ok()
    });
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    let route = head.first().and_then(|line| line.split_once(" HTTP/"));
    let route = route.unwrap_or_default().0;
    requests.send((route.to_owned(), "(request)".to_owned()))?;
    for field in fields("", &serde_json::from_slice(&body).unwrap_or_default()) {
        requests.send((route.to_owned(), field))?;
    }
    let reply = r#"{"enrolled":true}"#;
    let length = reply.len();
    let head = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}");
    Ok(write!(stream, "{head}\r\n\r\n{reply}")?)
}

/// Each value of a document as `.path=value`.
fn fields(path: &str, value: &Value) -> Vec<String> {
    match value {
        Value::Null => Vec::new(),
        Value::Array(items) => {
            let path = format!("{path}[]");
            items.iter().flat_map(|item| fields(&path, item)).collect()
        }
        Value::Object(members) => members
            .iter()
            .flat_map(|(key, value)| fields(&format!("{path}.{key}"), value))
            .collect(),
        _ => vec![format!("{path}={value}")],
    }
}

#[test]
fn the_node_keeps_its_sockets_and_the_agent_its_api() {
    lab::check("cni-agent", |names| {
        let lab = lab::lab();
        let node = lab.state().node(Node::A);
        // The hot restart socket is where a new ztunnel looks for the old one.
        for socket in ["ztunnel.sock", "ztunnel.handover"] {
            if std::fs::metadata(node.join(socket))
                .is_ok_and(|metadata| metadata.file_type().is_socket())
            {
                names.add("sockets", socket);
            }
        }
        // A pod outside the mesh, so that no request changes what the other tests see.
        let pod = lab.pod("outside/legacy")?;
        let ip = lab.v4("outside/legacy", 0)?.ip();
        let add = json!({
            "Netns": pod.netns, "PodName": "legacy", "PodNamespace": "outside",
            "IPs": [{"Interface": 0, "Address": {"IP": ip, "Mask": "////AA=="}, "Gateway": ""}],
            "ContainerID": "c1", "PodUID": pod.uid,
        });
        for (route, body) in [
            ("GET /status", Value::Null),
            ("POST /cmdadd", add.clone()),
            ("POST /cmdcheck", add),
            ("POST /cmddel", json!({"ContainerID": "unknown"})),
            // Malformed, because a valid list would release the pods that it leaves out.
            ("POST /cmdgc", json!({"ContainerIDs": 0})),
        ] {
            let response = call_agent(route, &body)?;
            names.add(route, &format!("(status={})", response.status));
            names.add_json(
                route,
                &serde_json::from_str(&response.body).unwrap_or_default(),
            );
        }
        Ok(())
    });
}

/// Sends a request to the agent of node A, as the plugin does.
pub(crate) fn call_agent(route: &str, body: &Value) -> Result<lab::Response> {
    let directory = lab::lab().state().node(Node::A).join("istio-cni");
    let stream = UnixStream::connect(directory.join(PLUGIN_SOCKET))?;
    lab::exchange(stream, &lab::http_request(route, &body.to_string()))
}
