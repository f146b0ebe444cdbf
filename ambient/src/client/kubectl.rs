// SPDX-License-Identifier: Apache-2.0
//! Cluster access through the operator's own `kubectl`, so that every authentication method works and no credentials
//! are read here. Blocking.

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{OnceLock, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use clap::Args;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::client::admin::{Error, MAX_RESPONSE_SIZE, TIMEOUT};
use crate::client::response::Response;
use crate::json::parse;
use crate::kubernetes::{List, Object};
use crate::spelling::suggestion;

const MAX_STDERR_SIZE: u64 = 64 * 1024;
pub(crate) const NAMESPACES: &str = "/api/v1/namespaces";
pub(crate) const GATEWAYS: &str = "gateways.gateway.networking.k8s.io";

/// Selects the cluster and the kubectl binary.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Cluster options")]
pub(crate) struct Cluster {
    /// Path of the kubeconfig file; defaults to kubectl's own
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// The kubeconfig context to use
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// The kubectl binary to run
    #[arg(
        long,
        env = "KUBECTL",
        default_value = "kubectl",
        value_name = "PROGRAM"
    )]
    kubectl: PathBuf,
    /// Use the lab that `e2e up` runs on this machine instead of a cluster
    #[arg(long, value_name = "NAME", num_args = 0..=1, require_equals = true,
        default_missing_value = "default", conflicts_with = "kubeconfig")]
    lab: Option<String>,
}

/// Validates a Kubernetes object name, so that it cannot alter the API path that it is put into.
pub(crate) fn name(text: &str) -> Result<String, String> {
    let is_valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c);
    match (1..=253).contains(&text.len()) && text.chars().all(is_valid) {
        true => Ok(text.to_owned()),
        false => Err("a name may only contain lowercase letters, digits, '-' and '.'".to_owned()),
    }
}

impl Cluster {
    /// Another cluster, reached with the same kubectl: a context of another kubeconfig, or of this one.
    pub(crate) fn other(&self, kubeconfig: Option<&Path>, context: Option<&str>) -> Self {
        Self {
            kubeconfig: (kubeconfig.or(self.kubeconfig.as_deref())).map(Path::to_owned),
            context: context.map(str::to_owned),
            kubectl: self.kubectl.clone(),
            lab: self.lab.clone().filter(|_| kubeconfig.is_none()),
        }
    }

    /// Whether an option names a cluster.
    pub(crate) fn is_given(&self) -> bool {
        self.kubeconfig.is_some() || self.context.is_some() || self.lab.is_some()
    }

    /// The name of the context or the lab.
    pub(crate) fn title(&self) -> Result<String, Error> {
        match (&self.context, &self.lab) {
            (Some(context), _) => Ok(context.clone()),
            (None, Some(lab)) => Ok(format!("lab {lab}")),
            (None, None) => Ok(self.text(&["config", "current-context"])?.trim().to_owned()),
        }
    }

    /// kubectl's output for these arguments.
    pub(crate) fn text(&self, arguments: &[&str]) -> Result<String, Error> {
        Ok(String::from_utf8_lossy(&self.run(arguments, None)?).into_owned())
    }

    /// Fails only if the namespace is known to be missing: the user may not be allowed to read it.
    pub(crate) fn check_namespace(&self, namespace: &str) -> Result<(), Error> {
        if !matches!(self.find::<Object>(NAMESPACES, namespace), Ok(None)) {
            return Ok(());
        }
        let all = self.items::<Object>(NAMESPACES).unwrap_or_default();
        let hint = suggestion(namespace, all.iter().map(|other| &*other.metadata.name));
        Err(Error::new(
            format_args!("namespace {namespace}"),
            format_args!("it does not exist{hint}"),
        ))
    }

    /// GETs a path of the API server.
    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        self.json(&["get", "--raw", path, REQUEST_TIMEOUT], None)
    }

    /// GETs the objects of the collection at `path`.
    pub(crate) fn items<T: DeserializeOwned + Default>(&self, path: &str) -> Result<Vec<T>, Error> {
        self.get(path).map(|list: List<T>| list.items)
    }

    /// GETs the object `name` in the collection at `path`, if it exists.
    pub(crate) fn find<T: DeserializeOwned>(
        &self,
        path: &str,
        name: &str,
    ) -> Result<Option<T>, Error> {
        match self.get(&format!("{path}/{name}")) {
            Err(error) if error.is_not_found(name) => Ok(None),
            result => result.map(Some),
        }
    }

    /// DELETEs a path of the API server.
    pub(crate) fn delete(&self, path: &str) -> Result<(), Error> {
        self.run(&["delete", "--raw", path, REQUEST_TIMEOUT], None)
            .map(drop)
    }

    /// The `cluster` section of the context's kubeconfig, which has no credentials.
    pub(crate) fn endpoint<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let template = "--output=jsonpath={.clusters[0].cluster}";
        self.json(&["config", "view", "--minify", template], None)
    }

    /// Runs `kubectl get` with these arguments. Returns no objects if the cluster does not have the kind.
    pub(crate) fn list(&self, arguments: &[&str]) -> Result<Vec<Value>, Error> {
        match self.json(
            &[&["get"], arguments, &["--output=json", REQUEST_TIMEOUT]].concat(),
            None,
        ) {
            Ok(List { items }) => Ok(items),
            Err(error) if error.cause.contains("doesn't have a resource type") => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Like [`Self::list`], but returns only the names.
    pub(crate) fn names(&self, arguments: &[&str]) -> Result<Vec<String>, Error> {
        let names = "--output=jsonpath={.items[*].metadata.name}";
        let names = self.run(
            &[&["get"], arguments, &[names, REQUEST_TIMEOUT]].concat(),
            None,
        )?;
        let names = String::from_utf8_lossy(&names);
        Ok(names.split_whitespace().map(str::to_owned).collect())
    }

    /// The default namespace of the current context.
    pub(crate) fn namespace(&self) -> Result<String, Error> {
        let template = "--output=jsonpath={.contexts[0].context.namespace}";
        let namespace = self
            .text(&["config", "view", "--minify", template])?
            .trim()
            .to_owned();
        Ok(match namespace.is_empty() {
            true => "default".to_owned(),
            false => namespace,
        })
    }

    /// Applies an object with server-side apply and returns the result. A field that another manager has set to a
    /// different value is a conflict.
    pub(crate) fn apply<T: DeserializeOwned>(&self, object: &Value) -> Result<T, Error> {
        self.json(&APPLY, Some(object))
    }

    /// Like [`Self::apply`], but takes over the fields of other managers.
    pub(crate) fn apply_forced(&self, object: &Value) -> Result<(), Error> {
        self.run(&[&APPLY[..], &["--force-conflicts"]].concat(), Some(object))
            .map(drop)
    }

    /// Applies a strategic merge patch to an object, which is named as in `service/web`.
    pub(crate) fn patch(&self, namespace: &str, object: &str, patch: &Value) -> Result<(), Error> {
        let patch = format!("--patch={patch}");
        self.run(
            &[
                "patch",
                object,
                "--namespace",
                namespace,
                &patch,
                REQUEST_TIMEOUT,
            ],
            None,
        )
        .map(drop)
    }

    /// Passes an object through admission, and does not store it.
    pub(crate) fn try_create(&self, object: &Value) -> Result<(), Error> {
        self.run(
            &[
                "create",
                "--dry-run=server",
                "--filename=-",
                REQUEST_TIMEOUT,
            ],
            Some(object),
        )
        .map(drop)
    }

    /// Requests a token of a service account that is bound to no pod.
    pub(crate) fn create_token(
        &self,
        (namespace, account): (&str, &str),
        audience: &str,
        duration: Duration,
    ) -> Result<String, Error> {
        let flags = [
            format!("--namespace={namespace}"),
            format!("--audience={audience}"),
            format!("--duration={}s", duration.as_secs()),
        ];
        let mut arguments = vec!["create", "token", account, REQUEST_TIMEOUT];
        arguments.extend(flags.iter().map(String::as_str));
        self.text(&arguments)
    }

    pub(crate) fn label_namespace(
        &self,
        namespace: &str,
        label: &str,
        overwrite: bool,
    ) -> Result<(), Error> {
        let overwrite = format!("--overwrite={overwrite}");
        let arguments = [
            "label",
            "namespace",
            namespace,
            label,
            &overwrite,
            REQUEST_TIMEOUT,
        ];
        self.run(&arguments, None).map(drop)
    }

    pub(crate) fn delete_gateways(&self, namespace: &str, names: &[String]) -> Result<(), Error> {
        let mut arguments = vec!["delete", GATEWAYS, "--namespace", namespace];
        arguments.extend(names.iter().map(String::as_str));
        self.run(&arguments, None).map(drop)
    }

    /// Waits until the current generation of a Gateway is programmed.
    pub(crate) fn wait_for_gateway(
        &self,
        namespace: &str,
        name: &str,
        timeout: Duration,
    ) -> Result<(), Error> {
        let gateway = format!("{GATEWAYS}/{name}");
        let flag = format!("--timeout={}ms", timeout.as_millis());
        let programmed = "--for=condition=Programmed";
        let arguments = ["wait", programmed, &gateway, "-n", namespace, &flag];
        self.run(&arguments, None).map(drop)
    }

    /// Runs a command in a pod and parses its output as JSON. Ignores the exit status, since a report may list
    /// failures.
    pub(crate) fn exec<T: Response>(
        &self,
        namespace: &str,
        pod: &str,
        command: &[&str],
    ) -> Result<T, Error> {
        let arguments = [
            &["exec", "-n", namespace, pod, REQUEST_TIMEOUT, "--"],
            command,
        ]
        .concat();
        let (output, message) = self.output(&arguments, None)?;
        let json = serde_json::from_slice(&output).map_err(|error| {
            self.error(
                &arguments,
                message.unwrap_or_else(|| format!("invalid JSON output: {error}")),
            )
        })?;
        T::read(&json, || self.command_line(&arguments))
    }

    /// Starts a port-forward to a pod's loopback port.
    pub(crate) fn port_forward(
        &self,
        namespace: &str,
        pod: &str,
        port: u16,
    ) -> Result<PortForward, Error> {
        let (pod, port) = (format!("pod/{pod}"), format!(":{port}"));
        let arguments = [
            "port-forward",
            "--address=127.0.0.1",
            "-n",
            namespace,
            &pod,
            &port,
        ];
        let failed = |cause: String| self.error(&arguments, cause);
        let mut child = self.spawn(&arguments, |command| {
            command.stdin(Stdio::null());
            if let Some(group) = supervised_process_group() {
                command.process_group(group);
            }
        })?;
        // kubectl writes a line for each connection, and blocks if a pipe is full.
        let (stdout, mut stderr) = (child.stdout.take(), child.stderr.take());
        let stderr = std::thread::spawn(move || {
            let message = read_limited(stderr.as_mut(), MAX_STDERR_SIZE);
            discard(stderr);
            message
        });
        let (sender, receiver) = mpsc::sync_channel(1);
        std::thread::spawn(move || {
            let mut line = String::new();
            let mut stdout = stdout.map(BufReader::new);
            if let Some(stdout) = &mut stdout {
                // A read error is handled as a missing address.
                _ = stdout.take(MAX_STDERR_SIZE).read_line(&mut line);
            }
            // The receiver may have timed out.
            _ = sender.send(line);
            discard(stdout);
        });
        let line = receiver.recv_timeout(TIMEOUT).unwrap_or_default();
        // "Forwarding from 127.0.0.1:40001 -> 15000"
        let address = line.split(' ').find(|word| word.starts_with("127.0.0.1:"));
        let guard = |address: &str| PortForward {
            address: address.to_owned(),
            child,
            stderr: Some(stderr),
        };
        match address.map(str::to_owned) {
            Some(address) => Ok(guard(&address)),
            None => Err(failed(guard("").into_error())),
        }
    }

    fn json<T: DeserializeOwned>(
        &self,
        arguments: &[&str],
        stdin: Option<&Value>,
    ) -> Result<T, Error> {
        let output = self.run(arguments, stdin)?;
        let json = serde_json::from_slice(&output)
            .map_err(|error| self.error(arguments, format!("invalid JSON output: {error}")))?;
        parse(&json)
            .map_err(|error| self.error(arguments, format!("cannot read the output: {error}")))
    }

    pub(crate) fn run(&self, arguments: &[&str], stdin: Option<&Value>) -> Result<Vec<u8>, Error> {
        match self.output(arguments, stdin)? {
            (output, None) => Ok(output),
            (_, Some(message)) => Err(self.error(arguments, message)),
        }
    }

    /// Returns kubectl's stdout, and its error message if it fails.
    pub(crate) fn output(
        &self,
        arguments: &[&str],
        stdin: Option<&Value>,
    ) -> Result<(Vec<u8>, Option<String>), Error> {
        let failed = |cause: String| self.error(arguments, cause);
        let input = match stdin {
            Some(_) => Stdio::piped(),
            None => Stdio::null(),
        };
        let mut child = self.spawn(arguments, |command| _ = command.stdin(input))?;
        if let (Some(mut pipe), Some(object)) = (child.stdin.take(), stdin) {
            // If kubectl exits without reading, its stderr has the reason.
            _ = pipe.write_all(object.to_string().as_bytes());
        }
        let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
        let (output, message) = std::thread::scope(|scope| {
            let message = scope.spawn(|| read_limited(stderr, MAX_STDERR_SIZE));
            let output = read_limited(stdout, MAX_RESPONSE_SIZE);
            (output, message.join().unwrap_or_default())
        });
        let status = child.wait().map_err(|error| failed(error.to_string()))?;
        let message = String::from_utf8_lossy(&message).trim().to_owned();
        match status.success() {
            true => Ok((output, None)),
            false if message.is_empty() => Ok((output, Some(status.to_string()))),
            false => Ok((output, Some(message))),
        }
    }

    fn spawn(
        &self,
        arguments: &[&str],
        configure: impl FnOnce(&mut Command),
    ) -> Result<Child, Error> {
        let mut command = match &self.lab {
            Some(lab) => lab_kubectl(lab),
            None => Command::new(&self.kubectl),
        };
        for (flag, value) in [
            ("--kubeconfig", self.kubeconfig.as_deref().map(OsStr::new)),
            ("--context", self.context.as_deref().map(OsStr::new)),
        ] {
            if let Some(value) = value {
                command.arg(flag).arg(value);
            }
        }
        configure(command.args(arguments));
        let child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        child.map_err(|error| {
            let hint = match self.lab {
                Some(_) => "--lab needs e2e beside ambient or on the path",
                None => "install kubectl, set --kubectl, or specify a ztunnel with --ztunnel",
            };
            self.error(arguments, format!("{error}; {hint}"))
        })
    }

    fn error(&self, arguments: &[&str], cause: String) -> Error {
        Error {
            target: self.command_line(arguments),
            cause,
        }
    }

    fn command_line(&self, arguments: &[&str]) -> String {
        let program = match &self.lab {
            Some(lab) => format!("e2e --lab={lab} kubectl"),
            None => self.kubectl.display().to_string(),
        };
        format!("{program} {}", arguments.join(" "))
    }
}

/// `e2e kubectl`, which takes kubectl's arguments and reaches a lab from outside its namespaces.
fn lab_kubectl(lab: &str) -> Command {
    let sibling = std::env::current_exe().map(|exe| exe.with_file_name("e2e"));
    let mut command = Command::new(
        sibling
            .ok()
            .filter(|path| path.is_file())
            .unwrap_or_else(|| "e2e".into()),
    );
    command.arg(format!("--lab={lab}")).arg("kubectl");
    command
}

/// Per API request; `kubectl wait` has its own timeout.
const REQUEST_TIMEOUT: &str = "--request-timeout=10s";
const APPLY: [&str; 7] = [
    "apply",
    "--server-side",
    // The server validates anyway, and a busy one takes too long to send its schema.
    "--validate=false",
    "--field-manager=ambient",
    "--filename=-",
    "--output=json",
    REQUEST_TIMEOUT,
];

fn read_limited(pipe: Option<impl Read>, limit: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        // Truncated output fails to parse as JSON later, or is a partial error message.
        _ = pipe.take(limit).read_to_end(&mut bytes);
    }
    bytes
}

fn discard(pipe: Option<impl Read>) {
    if let Some(mut pipe) = pipe {
        // An error ends the output as well.
        _ = std::io::copy(&mut pipe, &mut std::io::sink());
    }
}

/// A process group that is killed when this process ends, even by a signal: its leader is a shell that waits for the
/// end of a pipe from this process. None if there is no shell.
fn supervised_process_group() -> Option<i32> {
    static LEADER: OnceLock<Option<Child>> = OnceLock::new();
    let leader = LEADER.get_or_init(|| {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", "read -r line; kill -s KILL 0"]);
        shell.process_group(0).stdin(Stdio::piped());
        shell.stdout(Stdio::null()).stderr(Stdio::null());
        shell.spawn().ok()
    });
    leader.as_ref()?.id().try_into().ok()
}

/// A running `kubectl port-forward`, killed on drop.
pub(crate) struct PortForward {
    /// The local HOST:PORT.
    pub(crate) address: String,
    child: Child,
    stderr: Option<JoinHandle<Vec<u8>>>,
}

impl PortForward {
    /// Stops kubectl and returns why forwarding failed.
    fn into_error(mut self) -> String {
        self.stop();
        let stderr = self.stderr.take().and_then(|reader| reader.join().ok());
        match String::from_utf8_lossy(&stderr.unwrap_or_default()).trim() {
            "" => format!("no address within {TIMEOUT:?}"),
            stderr => stderr.to_owned(),
        }
    }

    fn stop(&mut self) {
        // It may have exited already.
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

impl Drop for PortForward {
    fn drop(&mut self) {
        self.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(kubectl: &str) -> Cluster {
        Cluster {
            kubeconfig: None,
            context: None,
            lab: None,
            kubectl: kubectl.into(),
        }
    }

    #[test]
    fn errors_name_a_kubectl_that_is_missing_fails_or_prints_no_json() {
        for (kubectl, expected) in [
            ("/nowhere/kubectl", "No such file"),
            ("false", "exit status: 1"),
            ("echo", "invalid JSON output: expected value"),
        ] {
            let error = with(kubectl).get::<Value>("/api").unwrap_err().to_string();
            let command = format!("{kubectl} get --raw /api");
            assert!(
                error.starts_with(&command) && error.contains(expected),
                "{error}"
            );
        }
        let error = with("true").port_forward("istio-system", "ztunnel-1", 15000);
        let error = error.err().expect("no address").to_string();
        assert!(
            error.contains("pod/ztunnel-1 :15000: no address"),
            "{error}"
        );
    }

    #[test]
    fn a_name_cannot_alter_the_api_path() {
        assert_eq!(name("shop-1.a").as_deref(), Ok("shop-1.a"));
        for bad in ["", "a/b", "a?b", "A", "a b", &"a".repeat(254)] {
            assert!(name(bad).is_err(), "{bad}");
        }
    }
}
