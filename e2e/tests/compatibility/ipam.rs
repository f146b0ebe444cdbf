// SPDX-License-Identifier: Apache-2.0
//! Address management on one node: the agent's REST API, admin routes and metrics, and the results of `ipam-cni`.
//!
//! The agent has fixed ranges and no API server. It runs in a network namespace of its own, so these tests need root.

use std::io::{Seek as _, Write as _};
use std::net::TcpStream;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::{Context as _, Result, ensure};
use capture::Netns;
use e2e::handle::eventually;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::compatibility::golden::{self, Names, TIMEOUT};
use crate::compatibility::lab::{Response, exchange, http_request};
use crate::compatibility::{cli_json, metrics, programs};

#[test]
fn the_agent_keeps_its_rest_api() -> Result<()> {
    // The agent's own addresses are random, and must not include the one that is requested below.
    let mut agent = Agent::start()?;
    while agent.rest("GET /v1/healthz")?.body.contains("10.7.0.200") {
        agent = Agent::start()?;
    }

    let mut names = Names::default();
    for route in [
        "GET /v1/config",
        // Before the other requests, which get random addresses.
        "POST /v1/ipam/10.7.0.200?owner=b&pool=default",
        "DELETE /v1/ipam/10.7.0.200?pool=default",
        "POST /v1/ipam?family=ipv4&owner=a&pool=default",
        "POST /v1/ipam?family=ipv6&owner=a",
        "POST /v1/ipam?family=invalid",
        "GET /v1/healthz",
    ] {
        add_response(&mut names, route, &agent.rest(route)?);
    }

    golden::check("ipam-rest", &names);
    Ok(())
}

#[test]
fn the_agent_keeps_its_admin_routes() -> Result<()> {
    let agent = Agent::start()?;

    let mut names = Names::default();
    for route in ["GET /build", "GET /healthz", "GET /metrics", "GET /readyz"] {
        add_response(&mut names, route, &agent.admin(route)?);
    }

    golden::check("ipam-admin", &names);
    Ok(())
}

#[test]
fn the_agent_keeps_its_metrics() -> Result<()> {
    let agent = Agent::start()?;
    agent.rest("POST /v1/ipam?owner=a")?;

    let mut names = Names::default();
    metrics::add_page(&mut names, "ipam agent", &agent.admin("GET /metrics")?.body);

    golden::check("ipam-metrics", &names);
    Ok(())
}

#[test]
fn the_plugin_keeps_its_configuration_and_results() -> Result<()> {
    let agent = Agent::start()?;
    let socket = agent.socket();
    let primary = json!({"type": "ipam-cni", "socket": socket});
    let ipam = json!({"type": "ptp", "ipam": {"type": "ipam-cni", "socket": socket}});

    let mut names = Names::default();
    for (role, mut configuration) in [("primary", primary), ("ipam", ipam)] {
        configuration["cniVersion"] = json!("1.1.0");
        configuration["name"] = json!(role);
        configuration["cni.dev/valid-attachments"] = json!([]);

        let pod = Netns::create()?;
        for verb in ["ADD", "CHECK", "DEL", "GC", "STATUS", "VERSION", "INVALID"] {
            let call = PluginCall {
                verb,
                configuration: &configuration,
                pod: &pod,
            };
            let subject = format!("{role} {verb}");
            let result = agent.call_plugin(&call)?;
            names.add(&subject, &format!("(exit={})", result.exit_code));
            names.add_json(&subject, &result.output);
            if verb == "ADD" {
                configuration["prevResult"] = result.output;
            }
        }
    }

    golden::check("ipam-cni", &names);
    Ok(())
}

#[test]
fn ambient_ipam_status_keeps_its_json_keys() -> Result<()> {
    let agent = Agent::start()?;
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));

    let mut command = programs::command("PATH=/usr/bin:/bin ambient ipam status -o json");
    command.env("KUBECTL", package.join("tests/compatibility/kubectl"));
    command.env(
        "OBJECTS",
        package.join("../crates/ipam-core/tests/fixtures/v2"),
    );

    let mut names = Names::default();
    agent
        .node
        .enter(|| cli_json::add_output(&mut names, "ipam status", command))??;

    golden::check("ipam-status", &names);
    Ok(())
}

fn add_response(names: &mut Names, route: &str, response: &Response) {
    names.add(route, &format!("(status={})", response.status));
    let body = serde_json::from_str(&response.body).unwrap_or_default();
    names.add_json(route, &body);
}

/// A running `ipam agent`. Dropping it kills the process.
struct Agent {
    process: Child,
    node: Netns,
    directory: TempDir,
}

struct PluginCall<'a> {
    verb: &'a str,
    configuration: &'a Value,
    pod: &'a Netns,
}

struct PluginResult {
    exit_code: i32,
    output: Value,
}

impl Agent {
    fn start() -> Result<Self> {
        let node = Netns::create().context("creating a network namespace needs root")?;
        node.loopback_up()?;
        let directory = tempfile::tempdir()?;

        let root = directory.path().display();
        let mut command = programs::command(&format!(
            "NODE_NAME=node CILIUM_ENABLE_K8S=false ipam agent --socket={root}/cilium.sock \
             --state-dir={root}/state --host-local-dir={root}/host-local --netns-dir={root}/netns \
             --ipv4-range=10.7.0.0/24 --enable-ipv6=true --ipv6-range=fd07::/120 --log=warn"
        ));
        command.stdin(Stdio::null());
        let agent = Self {
            process: node.enter(|| command.spawn())??,
            node,
            directory,
        };

        eventually("the agent is ready", TIMEOUT, || {
            let response = agent.admin("GET /readyz")?;
            ensure!(response.status == "200", "{}", response.body);
            Ok(())
        })?;
        Ok(agent)
    }

    fn socket(&self) -> PathBuf {
        self.directory.path().join("cilium.sock")
    }

    fn rest(&self, route: &str) -> Result<Response> {
        let stream = UnixStream::connect(self.socket())?;
        exchange(stream, &http_request(route, ""))
    }

    /// Sends a request to the default admin port.
    fn admin(&self, route: &str) -> Result<Response> {
        let stream = self.node.enter(|| TcpStream::connect("127.0.0.1:9879"))??;
        exchange(stream, &http_request(route, ""))
    }

    /// Runs `ipam-cni` as a container runtime does.
    fn call_plugin(&self, call: &PluginCall<'_>) -> Result<PluginResult> {
        let mut input = tempfile::tempfile()?;
        write!(input, "{}", call.configuration)?;
        input.rewind()?;

        let mut command = programs::command(&format!(
            "CNI_COMMAND={} CNI_CONTAINERID=c1 CNI_NETNS=/proc/{}/fd/{} CNI_IFNAME=eth0 CNI_PATH=/ \
             CNI_ARGS=K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;K8S_POD_UID=u1 ipam-cni",
            call.verb,
            std::process::id(),
            call.pod.as_fd().as_raw_fd(),
        ));
        let output = self.node.enter(|| command.stdin(input).output())??;

        Ok(PluginResult {
            exit_code: output.status.code().context("the plugin was killed")?,
            output: serde_json::from_slice(&output.stdout).unwrap_or_default(),
        })
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // It may have exited already.
        _ = self.process.kill();
        _ = self.process.wait();
    }
}
