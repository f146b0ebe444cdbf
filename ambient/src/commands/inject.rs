// SPDX-License-Identifier: Apache-2.0
//! `ambient inject`: adds Linkerd's inject annotation, or its sidecar, to manifests.
//!
//! A document that needs no change is copied as it is, with its comments.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use cluster::{Document, Documents};
use kinds::linkerd::{TRUST_ROOTS_CONFIG_MAP, TRUST_ROOTS_KEY};
use linkerd_inject::{CONFIG_MAP, Injector, Mode, Outcome, Skip, Values};
use serde_json::Value;

use crate::client::admin::Error;
use crate::client::kubectl::{Cluster, name};
use crate::commands::finding::object_name;
use crate::kubernetes::Object;
use crate::output::{self, CommandResult};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Manifest files and directories, or - for standard input
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Add the sidecar itself, instead of the annotation that makes the webhook add it
    #[arg(long)]
    manual: bool,
    /// Read Linkerd's trust anchors from this PEM file, and nothing from a cluster
    #[arg(long, value_name = "FILE", requires = "manual")]
    trust_anchors: Option<PathBuf>,
    /// Read Linkerd's Helm values from this file, instead of the ConfigMap linkerd-config
    #[arg(long, value_name = "FILE", requires = "manual")]
    values: Option<PathBuf>,
    /// The namespace of Linkerd's control plane
    #[arg(long, value_parser = name, default_value = "linkerd")]
    linkerd_namespace: String,
    #[command(flatten)]
    proxy: ProxyOptions,
    #[command(flatten)]
    cluster: Cluster,
}

/// As in `linkerd inject`, each becomes an annotation.
#[derive(Debug, Args)]
struct ProxyOptions {
    /// Run the proxy as a native sidecar, which is an init container that keeps running
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    native_sidecar: Option<bool>,
    /// The CPU that the proxy requests
    #[arg(long, value_name = "QUANTITY", value_parser = quantity)]
    proxy_cpu_request: Option<String>,
    /// The proxy's CPU limit
    #[arg(long, value_name = "QUANTITY", value_parser = quantity)]
    proxy_cpu_limit: Option<String>,
    /// The memory that the proxy requests
    #[arg(long, value_name = "QUANTITY", value_parser = quantity)]
    proxy_memory_request: Option<String>,
    /// The proxy's memory limit
    #[arg(long, value_name = "QUANTITY", value_parser = quantity)]
    proxy_memory_limit: Option<String>,
}

fn quantity(text: &str) -> Result<String, &'static str> {
    let parsed = kinds::quantity::parse(text);
    parsed
        .map(|_| text.to_owned())
        .ok_or("expected a quantity such as 100m or 64Mi")
}

impl ProxyOptions {
    fn apply(&self, injector: &mut Injector) -> Result<(), Error> {
        if let Some(is_native) = self.native_sidecar {
            injector.override_annotation("proxy-enable-native-sidecar", &is_native.to_string());
        }
        for (resource, request, limit) in [
            ("cpu", &self.proxy_cpu_request, &self.proxy_cpu_limit),
            (
                "memory",
                &self.proxy_memory_request,
                &self.proxy_memory_limit,
            ),
        ] {
            if let (Some(request), Some(limit)) = (request, limit)
                && kinds::quantity::parse(request) > kinds::quantity::parse(limit)
            {
                return Err(error(
                    format!("--proxy-{resource}-limit"),
                    format!("{limit} is below the request of {request}"),
                ));
            }
            for (bound, value) in [("request", request), ("limit", limit)] {
                if let Some(value) = value {
                    injector.override_annotation(&format!("proxy-{resource}-{bound}"), value);
                }
            }
        }
        Ok(())
    }
}

/// One YAML document of the input. A list has several objects, and a comment has none.
struct Part {
    text: String,
    objects: Vec<Document>,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let mut parts = Vec::new();
    for path in &arguments.files {
        for file in files(path)? {
            parts.extend(split(&file, &read(&file)?)?);
        }
    }
    let mode = if arguments.manual {
        Mode::Sidecar
    } else {
        Mode::Annotation
    };
    let maps = format!(
        "/api/v1/namespaces/{}/configmaps",
        arguments.linkerd_namespace
    );
    let find = |name: &str| arguments.cluster.find(&maps, name);
    let (manifests, report) = rewrite(&parts, &injector(arguments, find)?, mode)?;
    report
        .iter()
        .for_each(|line| output::note(output::escape(line)));
    // Not escaped like other output: that would change the values in the manifests.
    let written = io::stdout().write_all(manifests.as_bytes());
    Ok((String::new(), output::exit_code(written, ExitCode::SUCCESS)))
}

fn error(target: impl ToString, cause: impl ToString) -> Error {
    Error {
        target: target.to_string(),
        cause: cause.to_string(),
    }
}

/// `find` gets a ConfigMap of Linkerd's namespace, if it exists.
fn injector(
    arguments: &Arguments,
    find: impl Fn(&str) -> Result<Option<Object>, Error>,
) -> Result<Injector, Error> {
    let namespace = &arguments.linkerd_namespace;
    let from_cluster = |name: &str, key: &str| {
        let invalid = |cause: &str| error(object_name("ConfigMap", namespace, name), cause);
        match find(name)? {
            Some(map) => {
                let text = map.data.get(key).cloned();
                text.ok_or_else(|| invalid(&format!("has no key {key}")))
            }
            // Linkerd's default values apply.
            None if name == CONFIG_MAP => Ok(String::new()),
            None => Err(invalid("not found")),
        }
    };
    let uses_cluster = arguments.manual && arguments.trust_anchors.is_none();
    let load = |file: &Option<PathBuf>, name, key| match file {
        Some(file) => read(file),
        None if uses_cluster => from_cluster(name, key),
        None => Ok(String::new()),
    };
    let anchors = load(
        &arguments.trust_anchors,
        TRUST_ROOTS_CONFIG_MAP,
        TRUST_ROOTS_KEY,
    )?;
    // They are copied into every pod, so a key must not be among them.
    if arguments.manual
        && (!anchors.contains("-----BEGIN CERTIFICATE-----") || anchors.contains("PRIVATE KEY"))
    {
        return Err(error(
            "trust anchors",
            "expected PEM certificates and no private key",
        ));
    }
    let invalid = |cause| error("Linkerd's values", cause);
    let values = match load(&arguments.values, CONFIG_MAP, "values")?.as_str() {
        "" => Values::default(),
        yaml => Values::parse(yaml).map_err(invalid)?,
    };
    let settings = values.settings(namespace).map_err(invalid)?;
    let mut injector = Injector::with_values(&settings, values, &anchors);
    arguments.proxy.apply(&mut injector)?;
    Ok(injector)
}

/// The path itself, or the manifest files under it.
fn files(path: &Path) -> Result<Vec<PathBuf>, Error> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let documents = Documents::read([path]);
    if let Some(problem) = documents.problems.first() {
        return Err(error("inject", problem));
    }
    let mut files: Vec<_> = documents
        .objects
        .into_iter()
        .map(|object| object.file)
        .collect();
    files.dedup();
    Ok(files)
}

fn read(file: &Path) -> Result<String, Error> {
    let mut text = String::new();
    let read = match file == Path::new("-") {
        true => io::stdin().read_to_string(&mut text),
        false => fs::File::open(file).and_then(|mut file| file.read_to_string(&mut text)),
    };
    read.map_err(|cause| error(file.display(), cause))?;
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Splits at document markers. YAML allows none inside a scalar.
fn split(file: &Path, text: &str) -> Result<Vec<Part>, Error> {
    if let Some(problem) = Documents::parse(file, text.as_bytes()).problems.first() {
        return Err(error("inject", problem));
    }
    let mut texts = Vec::new();
    let mut current = String::new();
    for line in text.lines() {
        let rest = line.strip_prefix("---");
        match rest.filter(|rest| rest.is_empty() || rest.starts_with([' ', '\t'])) {
            Some(rest) => {
                texts.push(std::mem::take(&mut current));
                current.extend(rest.trim_start().lines().flat_map(|rest| [rest, "\n"]));
            }
            None => current.extend([line, "\n"]),
        }
    }
    texts.push(current);
    let texts = texts.into_iter().filter(|text| !text.trim().is_empty());
    let part = |text: String| {
        let Documents { objects, problems } = Documents::parse(file, text.as_bytes());
        match problems.first() {
            Some(problem) => Err(error(file.display(), &problem.reason)),
            None => Ok(Part { text, objects }),
        }
    };
    texts.map(part).collect()
}

/// Returns the manifests and the lines of the report.
fn rewrite(
    parts: &[Part],
    injector: &Injector,
    mode: Mode,
) -> Result<(String, Vec<String>), Error> {
    let objects = || parts.iter().flat_map(|part| &part.objects);
    if objects().next().is_none() {
        return Err(error("inject", "the input holds no object"));
    }
    let namespaces = objects().filter(|object| object.kind() == "Namespace");
    let namespaces: BTreeMap<_, _> = namespaces
        .map(|object| (object.name(), &object.value))
        .collect();
    let (mut documents, mut report) = (Vec::new(), Vec::new());
    for part in parts {
        let mut results = Vec::new();
        for object in &part.objects {
            let name = object_name(object.kind(), object.namespace(), object.name());
            let namespace = namespaces.get(object.namespace()).copied();
            let result = injector.rewrite(&object.value, namespace.unwrap_or(&Value::Null), mode);
            match result.outcome {
                Outcome::Rejected(reason) => return Err(error(name, reason)),
                Outcome::Skipped(Skip::UnsupportedKind) => {}
                Outcome::Skipped(skip) => report.push(format!("{name}: skipped: {skip}")),
                Outcome::Injected if mode == Mode::Sidecar => {
                    report.push(format!("{name}: injected"))
                }
                Outcome::Injected => report.push(format!("{name}: annotated")),
            }
            report.extend(
                result
                    .warnings
                    .iter()
                    .map(|warning| format!("{name}: warning: {warning}")),
            );
            results.push(result.object);
        }
        // Consecutive JSON objects are not a YAML document.
        let is_json_stream = results.len() > 1 && part.text.trim_start().starts_with('{');
        if !is_json_stream
            && results
                .iter()
                .eq(part.objects.iter().map(|object| &object.value))
        {
            documents.push(part.text.clone());
            continue;
        }
        for object in results {
            documents
                .push(serde_saphyr::to_string(&object).map_err(|cause| error("inject", cause))?);
        }
    }
    Ok((documents.join("---\n"), report))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn injected(input: &str, mode: Mode) -> Result<(String, Vec<String>), Error> {
        let values = Values::parse("linkerdVersion: v1").unwrap();
        let injector =
            Injector::with_values(&values.settings("linkerd").unwrap(), values, "anchors");
        rewrite(&split(Path::new("-"), input)?, &injector, mode)
    }

    #[test]
    fn the_proxy_options_become_annotations_and_shape_the_sidecar() {
        #[derive(clap::Parser)]
        struct CommandLine {
            #[command(flatten)]
            arguments: Arguments,
        }
        let inject = |flags: &str| {
            let words = ["inject", "-"].into_iter().chain(flags.split(' '));
            let CommandLine { arguments } =
                clap::Parser::try_parse_from(words).map_err(|cause| error("", cause))?;
            let pod = "{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {containers: [{name: app}]}}";
            let (text, _) = rewrite(
                &split(Path::new("-"), pod)?,
                &injector(&arguments, |_| Ok(None))?,
                Mode::Sidecar,
            )?;
            Ok::<Value, Error>(serde_saphyr::from_str(&text).unwrap())
        };

        let pod =
            inject("--native-sidecar=false --proxy-cpu-request 100m --proxy-memory-limit 1Gi")
                .unwrap();
        assert_eq!(
            pod["metadata"]["annotations"]["config.linkerd.io/proxy-cpu-request"],
            "100m"
        );
        assert_eq!(
            pod["spec"]["containers"][0]["resources"],
            json!({"requests": {"cpu": "100m"}, "limits": {"memory": "1Gi"}})
        );
        assert_eq!(
            inject("--native-sidecar").unwrap()["spec"]["initContainers"][1]["restartPolicy"],
            "Always"
        );

        let cause = |flags| inject(flags).unwrap_err().cause;
        assert!(cause("--proxy-cpu-limit lots").contains("expected a quantity"));
        assert_eq!(
            cause("--proxy-cpu-request 2 --proxy-cpu-limit 500m"),
            "500m is below the request of 2"
        );
    }

    #[test]
    fn every_workload_kind_in_a_list_gets_the_annotation_or_the_sidecar() {
        let args = [
            "yes", "off", "n", "010", "1_0", "1e3", "a\tb\n", " x\n\n", "~", "",
        ];
        let template = json!({"spec": {"containers": [{"name": "app", "args": args}]}});
        let spec = json!({"template": template});
        let workloads = [
            ("v1", "Pod", template["spec"].clone()),
            ("v1", "ReplicationController", spec.clone()),
            ("apps/v1", "Deployment", spec.clone()),
            ("apps/v1", "StatefulSet", spec.clone()),
            ("apps/v1", "DaemonSet", spec.clone()),
            ("apps/v1", "ReplicaSet", spec.clone()),
            ("batch/v1", "Job", spec.clone()),
            (
                "batch/v1",
                "CronJob",
                json!({"jobTemplate": {"spec": spec}}),
            ),
        ];
        let items = workloads.map(|(version, kind, spec)| json!({"apiVersion": version, "kind": kind, "metadata": {"name": "a"}, "spec": spec}));
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string();
        for mode in [Mode::Annotation, Mode::Sidecar] {
            let (output, report) = injected(&list, mode).unwrap();
            let objects = Documents::parse("out.yaml", output.as_bytes()).objects;
            assert_eq!((objects.len(), report.len()), (8, 8), "{report:?}");
            for Document { value, .. } in &objects {
                let pod = value
                    .pointer(linkerd_inject::template_pointer(value).unwrap())
                    .unwrap();
                assert_eq!(
                    pod["metadata"]["annotations"]["linkerd.io/inject"] == "enabled",
                    mode == Mode::Annotation
                );
                assert_eq!(
                    pod["spec"]["initContainers"][1]["name"] == "linkerd-proxy",
                    mode == Mode::Sidecar
                );
                assert_eq!(pod["spec"]["containers"], template["spec"]["containers"]);
            }
            // kubectl reads YAML 1.1, where these are booleans and numbers.
            for plain in &args[..6] {
                assert!(
                    !output.contains(&format!("- {plain}\n")),
                    "{plain} is not quoted"
                );
            }
            assert_eq!(injected(&output, mode).unwrap().0, output);
        }
    }

    #[test]
    fn the_cluster_needs_the_trust_anchors_but_not_the_values() {
        #[derive(clap::Parser)]
        struct CommandLine {
            #[command(flatten)]
            arguments: Arguments,
        }
        let CommandLine { arguments } = clap::Parser::parse_from(["", "--manual", "-"]);
        let anchors = json!({"data": {TRUST_ROOTS_KEY: "-----BEGIN CERTIFICATE-----"}});
        let only_anchors =
            |name: &str| Ok((name == TRUST_ROOTS_CONFIG_MAP).then(|| crate::json::typed(&anchors)));
        assert!(injector(&arguments, only_anchors).is_ok());

        let missing = injector(&arguments, |_| Ok(None)).err().unwrap();
        assert_eq!(
            missing.to_string(),
            "ConfigMap linkerd/linkerd-identity-trust-roots: not found"
        );
        let forbidden = |name: &str| match name {
            CONFIG_MAP => Err(error("kubectl", "forbidden")),
            _ => only_anchors(name),
        };
        assert_eq!(
            injector(&arguments, forbidden).err().unwrap().cause,
            "forbidden"
        );
    }

    #[test]
    fn other_documents_are_copied_and_a_skipped_workload_is_reported() {
        let input = "# Settings\nkind: ConfigMap\napiVersion: v1\nmetadata: {name: a}\ndata:\n  a: |\n    ---\n    x\ty\n---\n\
                     {apiVersion: v1, kind: Pod, metadata: {name: b}, spec: {hostNetwork: true, containers: []}}\n";
        let (output, report) = injected(input, Mode::Sidecar).unwrap();
        assert_eq!(output, input);
        assert_eq!(report, ["Pod b: skipped: the pod uses the host's network"]);
    }

    #[test]
    fn invalid_input_is_an_error_that_says_where() {
        for (input, expected) in [
            ("# nothing\n", "holds no object"),
            ("{apiVersion: v1, kind: Secret}\n---\na: [\n", "-:3"),
            (
                "{apiVersion: batch/v1, kind: Job, metadata: {name: a}, spec: {}}",
                "Job a: spec.template is missing",
            ),
        ] {
            let error = injected(input, Mode::Annotation).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
