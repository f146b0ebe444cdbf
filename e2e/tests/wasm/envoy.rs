// SPDX-License-Identifier: Apache-2.0
//! Envoy with one plugin, configured like the waypoint. It runs in the server's pod, and listens on loopback there.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context as _, Result, ensure};
use e2e::handle::eventually;
use e2e::host::environment::Environment;
use serde_json::{Value, json};

use crate::wasm::client::Message;
use crate::wasm::fixture::{HTTP1, HTTP2, HTTPS, LOAD_TIMEOUT, TCP, fixture, port_for};
use crate::wasm::server::{HTTP1_PORT, HTTP2_PORT};
use crate::wasm::{modules, tls};

/// The same as the waypoint's `WASM_MAX_BUFFER_BYTES`.
const BUFFER_LIMIT: u32 = 1 << 20;

pub(crate) struct Envoy {
    process: Child,
    /// Added to a Service's port to get Envoy's.
    port_offset: u16,
}

impl Envoy {
    /// Starts Envoy with the module at `path` and the rest of a WasmPlugin's `spec`.
    pub(crate) fn start(path: &str, spec: &Value) -> Result<Self> {
        let port = if spec["type"] == "NETWORK" {
            TCP
        } else {
            HTTP2
        };
        Self::with_config(port, |port_offset| config(path, spec, port_offset))
    }

    /// Starts Envoy as Istio would configure it for the gateway in `attributes/gateway.yaml`.
    pub(crate) fn start_gateway(jwks: &str) -> Result<Self> {
        let plugin = plugin(
            &modules::build("plugin"),
            &json!({"pluginConfig": {"name": "a"}}),
        );
        Self::with_config(HTTPS, |port_offset| {
            let parts = [
                ("$ADDRESS", loopback(port_offset + HTTPS)),
                ("$TLS", tls::envoy_context()),
                ("$JWKS", jwks.into()),
                ("$PLUGIN", extension("filters.http.wasm.v3.Wasm", plugin)),
                ("$CLUSTER", tls_cluster("")),
            ];
            let template = include_str!("attributes/envoy.yaml").to_owned();
            parts.iter().fold(template, |text, (name, part)| {
                text.replace(name, &part.to_string())
            })
        })
    }

    /// Waits until it listens on `port`. `config` gets the offset of its ports.
    fn with_config<T: ToString>(port: u16, config: impl FnOnce(u16) -> T) -> Result<Self> {
        static NEXT_OFFSET: AtomicU16 = AtomicU16::new(20_000);
        let port_offset = NEXT_OFFSET.fetch_add(2, Ordering::Relaxed);
        let binary = Environment::from_process().envoy();
        let mut command = Command::new(binary.context("ENVOY must name Envoy's binary")?);
        command.args([
            "--disable-hot-restart",
            "--concurrency",
            "1",
            "-l",
            "critical",
        ]);
        command.args(["--config-yaml", &config(port_offset).to_string()]);
        let process = fixture().server.run(async move { command.spawn() })?;
        let mut envoy = Self {
            process,
            port_offset,
        };
        let address = envoy.address(port);
        eventually("Envoy listens", LOAD_TIMEOUT, || {
            if envoy.process.try_wait()?.is_none() {
                let stream = fixture()
                    .server
                    .run(tokio::net::TcpStream::connect(address))?;
                // The lab's ephemeral ports include this one, so a socket can connect to itself.
                ensure!(stream.local_addr()? != address, "nothing listens");
            }
            Ok(())
        })?;
        ensure!(envoy.process.try_wait()?.is_none(), "Envoy has exited");
        Ok(envoy)
    }

    fn address(&self, port: u16) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.port_offset + port).into()
    }

    pub(crate) fn send(&self, message: &Message) -> Result<String> {
        message.send(&fixture().server, self.address(port_for(message)))
    }
}

impl Drop for Envoy {
    fn drop(&mut self) {
        let _already_gone = self.process.kill();
        let _reaped = self.process.wait();
    }
}

/// An extension with its configuration. `kind` is the message's name after `envoy.extensions.`.
fn extension(kind: &str, mut config: Value) -> Value {
    config["@type"] = format!("type.googleapis.com/envoy.extensions.{kind}").into();
    json!({"name": kind, "typed_config": config})
}

fn loopback(port: u16) -> Value {
    json!({"socket_address": {"address": "127.0.0.1", "port_value": port}})
}

fn cluster_name(port: u16) -> String {
    format!("outbound|{port}||direct.plugins.svc.cluster.local")
}

fn cluster(port: u16, target_port: u16) -> Value {
    let name = cluster_name(port);
    let endpoints = json!([{"lb_endpoints": [{"endpoint": {"address": loopback(target_port)}}]}]);
    let mut cluster = json!({
        "name": name, "connect_timeout": "60s", "load_assignment": {"cluster_name": name, "endpoints": endpoints},
    });
    if port == HTTP2 {
        cluster["http2_protocol_options"] = json!({});
    }
    cluster
}

fn tls_cluster(subset: &str) -> Value {
    let name = format!("outbound|443|{subset}|secure.example");
    let server = fixture().tls_server;
    let istio = |fields| json!({"filter_metadata": {"istio": fields}});
    let endpoint = json!({
        "endpoint": {"address": {"socket_address": {"address": server.ip(), "port_value": server.port()}}},
        "metadata": istio(json!({"workload": "secure;plugins;secure;v1;Kubernetes"})),
    });
    json!({
        "name": name, "connect_timeout": "60s", "http2_protocol_options": {},
        "metadata": istio(json!({"services": [{"host": "secure.example"}]})),
        "transport_socket": extension("transport_sockets.tls.v3.UpstreamTlsContext", json!({"common_tls_context": tls::envoy_context()})),
        "load_assignment": {"cluster_name": name, "endpoints": [{"locality": {"region": "north", "zone": "a"}, "lb_endpoints": [endpoint]}]},
    })
}

fn plugin(path: &str, spec: &Value) -> Value {
    json!({"config": {
        "vm_config": {"runtime": "envoy.wasm.runtime.v8", "code": {"local": {"filename": path}}},
        "configuration": {
            "@type": "type.googleapis.com/google.protobuf.StringValue",
            "value": spec["pluginConfig"].to_string(),
        },
    }})
}

fn config(path: &str, spec: &Value, port_offset: u16) -> Value {
    let plugin = plugin(path, spec);
    let listener = |port: u16, filters: Value| {
        json!({
            "address": loopback(port_offset + port),
            "per_connection_buffer_limit_bytes": BUFFER_LIMIT,
            "filter_chains": [{"filters": filters}],
        })
    };
    let http = |port| {
        let route = json!({"match": {"prefix": "/"}, "route": {"cluster": cluster_name(port), "timeout": "0s"}});
        let manager = json!({
            "stat_prefix": "test",
            "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
            "http_filters": [
                extension("filters.http.wasm.v3.Wasm", plugin.clone()),
                extension("filters.http.router.v3.Router", json!({})),
            ],
        });
        let kind = "filters.network.http_connection_manager.v3.HttpConnectionManager";
        listener(port, json!([extension(kind, manager)]))
    };
    let listeners = if spec["type"] == "NETWORK" {
        let proxy = json!({"stat_prefix": "test", "cluster": cluster_name(TCP)});
        let filters = json!([
            extension("filters.network.wasm.v3.Wasm", plugin),
            extension("filters.network.tcp_proxy.v3.TcpProxy", proxy),
        ]);
        vec![listener(TCP, filters)]
    } else {
        vec![http(HTTP1), http(HTTP2)]
    };
    let mut served = cluster(HTTP1, HTTP1_PORT);
    served["name"] = "inbound-vip|80|http|http.plugins.svc.cluster.local".into();
    let clusters = [
        served,
        tls_cluster(""),
        tls_cluster("v1"),
        cluster(HTTP1, HTTP1_PORT),
        cluster(HTTP2, HTTP2_PORT),
        cluster(TCP, TCP),
    ];
    json!({"static_resources": {"listeners": listeners, "clusters": clusters}})
}
