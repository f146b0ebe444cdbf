// SPDX-License-Identifier: Apache-2.0
//! `ambient bug-report`: one archive with the mesh's objects, and each component's state and log. Every file passes [`redact`].

mod redact;

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use time::OffsetDateTime;

use self::redact::Redactor;
use super::components::{self, CONTROL_PLANE, Component, Program};
use super::{Scope, check, ps, version};
use crate::client::admin::{AdminRequest, Error};
use crate::client::kubectl::Cluster;
use crate::client::proxies::Proxies;
use crate::client::ztunnels::Ztunnels;
use crate::client::{concurrently, objects};
use crate::output::{CommandResult, Format, Output};

/// The files of this many pods are in memory at once.
const BATCH_SIZE: usize = 4;
/// The control plane's config dump is left out: it follows from the objects, and has their header values.
const CONTROL_PLANE_PAGES: [&str; 5] = [
    "/debug/problems",
    "/debug/connections",
    "/debug/ca",
    "/debug/clusterz",
    "/metrics",
];

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The archive to create. Default: culvert-bug-report-TIME.tar.gz
    #[arg(short, long)]
    file: Option<PathBuf>,
    /// The number of lines from the end of each log
    #[arg(long, value_name = "LINES", default_value_t = 10_000)]
    tail: u32,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    ztunnels: Ztunnels,
}

pub(crate) fn run(
    Arguments {
        file,
        tail,
        scope,
        ztunnels,
    }: Arguments,
) -> CommandResult {
    scope.check(&ztunnels)?;
    let proxies = Proxies::from(ztunnels);
    let ztunnels = &proxies.ztunnels;
    let is_included = |namespace: &str| {
        ["", &ztunnels.system_namespace].contains(&namespace) || scope.contains(namespace)
    };
    let mut errors = Vec::new();
    let mut pods = components::list(&proxies, scope.namespace.as_deref(), &mut errors)?;
    pods.retain(|pod| {
        pod.name
            .split_once('/')
            .is_none_or(|(namespace, _)| is_included(namespace))
    });

    let mut objects = if proxies.uses_cluster() {
        objects::list(ztunnels)
    } else {
        objects::Objects::default()
    };
    errors.append(&mut objects.errors);
    let redactor = Redactor::for_objects(&mut objects.documents);
    objects
        .documents
        .retain(|object| is_included(object.namespace()));

    let now = OffsetDateTime::now_utc();
    let path = file.unwrap_or_else(|| {
        format!(
            "culvert-bug-report-{}.tar.gz",
            ps::rfc3339(now).replace([':', '-'], "")
        )
        .into()
    });
    let mut write = || -> io::Result<()> {
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        let mut add = |name: &str, text: &str| {
            let text = redactor.text(text);
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(now.unix_timestamp().cast_unsigned());
            archive.append_data(&mut header, format!("bug-report/{name}"), text.as_bytes())
        };

        add(
            "version.txt",
            &version::report(&pods, Format::Wide, &mut errors),
        )?;
        add(
            "check.txt",
            &check::render(&check::findings(ztunnels, &scope), Output::Table).0,
        )?;
        for same in objects
            .documents
            .chunk_by(|a, b| a.group() == b.group() && a.kind() == b.kind())
        {
            let name = format!("objects/{}.{}", same[0].kind(), same[0].group());
            let text: String = same
                .iter()
                .map(|object| Output::Yaml.stream_item(&object.value))
                .collect();
            add(&format!("{}.yaml", name.trim_end_matches('.')), &text)?;
        }
        for batch in pods.chunks(BATCH_SIZE) {
            for (name, content) in concurrently(batch, |pod| files_of(pod, &ztunnels.cluster, tail))
                .into_iter()
                .flatten()
            {
                match content {
                    Ok(text) => add(&name, &text)?,
                    Err(error) => errors.push(error),
                }
            }
        }
        add(
            "errors.txt",
            &Vec::from_iter(errors.iter().map(ToString::to_string)).join("\n"),
        )?;
        archive.into_inner()?.finish()?.sync_all()
    };
    write().map_err(|error| Error::new(path.display(), error))?;

    let summary = format!(
        "Wrote {}. Objects: {}. Pods: {}. Parts that could not be read: {}.\nIt has the names, addresses and request paths of the mesh. Read it before you share it.\n",
        path.display(),
        objects.documents.len(),
        pods.len(),
        errors.len(),
    );
    Ok((summary, ExitCode::SUCCESS))
}

/// The name and content of each file.
fn files_of(pod: &Component, cluster: &Cluster, tail: u32) -> Vec<(String, Result<String, Error>)> {
    let pages = match &pod.program {
        Program::Proxy(proxy) => vec![
            (proxy.admin(), "/config_dump"),
            (proxy.metrics(), "/metrics"),
        ],
        Program::Other(port) if pod.role == CONTROL_PLANE => {
            CONTROL_PLANE_PAGES.map(|page| (&**port, page)).to_vec()
        }
        Program::Other(port) => vec![(&**port, "/healthz")],
    };
    let name = |file: &str| format!("pods/{}/{file}", pod.name);
    let mut files = Vec::new();
    for (port, page) in pages {
        let stem = page.rsplit('/').next().unwrap_or_default();
        let content = port.text(AdminRequest::Get(page));
        files.push(
            match content
                .as_ref()
                .ok()
                .and_then(|text| serde_json::from_str::<Value>(text).ok())
            {
                Some(json) => (
                    name(&format!("{stem}.json")),
                    Ok(Output::Json.data(&redact::dump(json))),
                ),
                None => (name(&format!("{stem}.txt")), content),
            },
        );
    }

    if let Some((namespace, pod)) = pod.name.split_once('/') {
        let logs = [
            "logs",
            pod,
            "--namespace",
            namespace,
            "--request-timeout=60s",
            &format!("--tail={tail}"),
        ];
        files.push((name("current.log"), cluster.text(&logs)));
        // Only a container that has restarted has one.
        files.extend(
            cluster
                .text(&[&logs[..], &["--previous"]].concat())
                .map(|text| (name("previous.log"), Ok(text))),
        );
    }
    files
}
