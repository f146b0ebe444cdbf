// SPDX-License-Identifier: Apache-2.0
//! Emulates the kubectl commands that `ambient` needs, using the manifests of a lab without an API server.

use std::net::TcpStream;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Parser;
use cluster::Kind;
use serde_json::{Value, json};

use crate::cli::runtime;
use crate::handle::LabHandle;
use crate::isolation::namespaces;
use crate::isolation::namespaces::JoinScope;
use crate::kubernetes::tokens::{AUDIENCE, TokenIssuer, TokenOptions};
use crate::lab::kubelet_server::Query;
use crate::lab::mirror::{self, Readiness};
use crate::lab::{control_plane, last_good};
use crate::manifests;
use crate::state::StateDir;

const UNSUPPORTED: &str = "without an API server, `e2e kubectl` has only port-forward and what `ambient` needs; \
    use `e2e apply`, `delete`, `exec`, `logs` and `status`, or start the lab with --api-server";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Parser)]
#[command(no_binary_name = true)]
struct Arguments {
    positional: Vec<String>,
    #[arg(short, long, default_value = "default")]
    namespace: String,
    #[arg(long)]
    raw: Option<String>,
    #[arg(long = "for", value_parser = ["condition=Programmed"])]
    condition: Option<String>,
    #[arg(long)]
    timeout: Option<String>,
    #[arg(long, value_parser = ["-"])]
    filename: Option<String>,
    #[arg(long, default_value = AUDIENCE)]
    audience: String,
    #[arg(long, default_value = "1h", value_parser = ops::env_vars::parse_duration)]
    duration: Duration,
    // Accepted and ignored.
    #[arg(long)]
    output: Option<String>,
    #[arg(long)]
    request_timeout: Option<String>,
    #[arg(long)]
    tail: Option<String>,
    #[arg(long)]
    field_manager: Option<String>,
    #[arg(long)]
    overwrite: Option<String>,
    #[arg(long)]
    validate: Option<String>,
    #[arg(long)]
    server_side: bool,
    #[arg(long)]
    minify: bool,
}

pub(super) fn run(lab: &LabHandle, state: &StateDir, arguments: &[String]) -> Result<ExitCode> {
    let arguments = Arguments::try_parse_from(arguments)
        .ok()
        .context(UNSUPPORTED)?;
    let positional: Vec<&str> = arguments.positional.iter().map(String::as_str).collect();
    let namespace = &arguments.namespace;
    match (&positional[..], &arguments.raw) {
        (["get"], Some(path)) => println!("{}", get(state, path)?),
        // There is no kubeconfig, and so no default namespace.
        (["config", "view"], _) => {}
        (["apply"], _) if arguments.filename.is_some() => {
            let object: Value =
                serde_json::from_reader(std::io::stdin()).context("standard input")?;
            lab.apply(&object.to_string())?;
            println!("{}", get(state, &crate::kubernetes::path(&object)?)?);
        }
        (["create", "token", account], _) => {
            let options = TokenOptions {
                audience: arguments.audience.clone(),
                lifetime: arguments.duration,
                issued_at: SystemTime::now(),
            };
            let issuer = TokenIssuer::load(state.root())?;
            println!("{}", issuer.issue_unbound(namespace, account, &options)?);
        }
        (["label", "namespace", name, labels @ ..], _) => lab.label("namespace", name, labels)?,
        (["logs", pod], _) => {
            let pod = format!("{namespace}/{pod}");
            print!(
                "{}",
                lab.log(if pod == mirror::name().to_string() {
                    "istiod-lite"
                } else {
                    &pod
                })?
            );
        }
        (["delete"], Some(path)) => lab.delete(
            "Namespace",
            path.strip_prefix("/api/v1/namespaces/")
                .context(UNSUPPORTED)?,
        )?,
        (["delete", kind, names @ ..], _) => {
            for name in names {
                lab.delete(parse_kind(kind)?.as_str(), &format!("{namespace}/{name}"))?;
            }
        }
        (["wait", object], _) if arguments.condition.is_some() => {
            let (kind, name) = object.split_once('/').context(UNSUPPORTED)?;
            let timeout = arguments
                .timeout
                .as_deref()
                .and_then(|text| text.strip_suffix("ms")?.parse().ok());
            let kind = parse_kind(kind)?;
            let path = format!(
                "/apis/{}/v1/namespaces/{namespace}/{}/{name}",
                kind.group(),
                kind.plural()
            );
            wait_until_programmed(
                state,
                &path,
                Duration::from_millis(timeout.context(UNSUPPORTED)?),
            )?;
        }
        _ => bail!(UNSUPPORTED),
    }
    Ok(ExitCode::SUCCESS)
}

/// Looks up a kind by its plural name, optionally followed by its group.
fn parse_kind(resource: &str) -> Result<Kind> {
    let plural = resource.split('.').next();
    let found = Kind::ALL.iter().find(|kind| Some(kind.plural()) == plural);
    found
        .copied()
        .with_context(|| format!("(NotFound): the lab lists no {resource}"))
}

/// Returns the object or list at a Kubernetes API path. Label selectors support only equality and existence.
fn get(state: &StateDir, path: &str) -> Result<Value> {
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let parts: Vec<&str> = path.split('/').collect();
    let (namespace, resource, name) = match parts[..] {
        ["", "api", _, ref rest @ ..] | ["", "apis", _, _, ref rest @ ..] => match *rest {
            ["namespaces", namespace, resource] => (Some(namespace), resource, None),
            ["namespaces", namespace, resource, name] => (Some(namespace), resource, Some(name)),
            [resource] => (None, resource, None),
            [resource, name] => (None, resource, Some(name)),
            _ => bail!(UNSUPPORTED),
        },
        _ => bail!(UNSUPPORTED),
    };
    let group = if parts[1] == "apis" { parts[2] } else { "" };
    let kind = Kind::listed().find(|kind| kind.plural() == resource && kind.group() == group);
    let kind = kind.with_context(|| format!("(NotFound): the lab lists no {resource}"))?;
    let mut items = Vec::new();
    if kind == Kind::Pod {
        items.push(mirror::pod(
            state.cluster(),
            control_plane_readiness(state)?,
            &[].into(),
        ));
    }
    if let (Kind::ConfigMap, Some(name @ "istio-ca-root-cert")) = (kind, name) {
        let roots = std::fs::read_to_string(state.root_certificates()).context(name.to_owned())?;
        return Ok(json!({"metadata": {"name": name}, "data": {"root-cert.pem": roots}}));
    }
    let objects = runtime()?.block_on(manifests::read_kind(&state.manifests(), kind))?;
    items.extend(objects.iter().map(last_good::document));
    items.retain(|item| {
        namespace.is_none_or(|namespace| item["metadata"]["namespace"] == namespace)
    });
    for term in Query::parse(query)
        .values("labelSelector")
        .flat_map(|selector| selector.split(','))
    {
        items.retain(|item| match term.split_once('=') {
            Some((key, value)) => item["metadata"]["labels"][key] == value,
            None => !item["metadata"]["labels"][term].is_null(),
        });
    }
    let Some(name) = name else {
        return Ok(json!({"items": items}));
    };
    let found = items
        .into_iter()
        .find(|item| item["metadata"]["name"] == name);
    found.ok_or_else(|| anyhow!("(NotFound): {resource} \"{name}\" not found"))
}

/// Probes the control plane's admin port. Moves this process, which must be single-threaded, into its network
/// namespace.
fn control_plane_readiness(state: &StateDir) -> Result<Readiness> {
    namespaces::join_lab(state, JoinScope::Mounts)?;
    namespaces::join_network(&mirror::pod_netns(state, &mirror::name())?)?;
    Ok(TcpStream::connect(control_plane::ADMIN).map_or(Readiness::NotReady, |_| Readiness::Ready))
}

fn wait_until_programmed(state: &StateDir, path: &str, timeout: Duration) -> Result<()> {
    let deadline = Instant::now() + timeout;
    loop {
        let object = get(state, path)?;
        let mut conditions = object["status"]["conditions"]
            .as_array()
            .into_iter()
            .flatten();
        if conditions
            .any(|condition| condition["type"] == "Programmed" && condition["status"] == "True")
        {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "timed out waiting for the condition"
        );
        std::thread::park_timeout(POLL_INTERVAL);
    }
}
