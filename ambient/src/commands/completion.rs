// SPDX-License-Identifier: Apache-2.0
//! `ambient completion`. The shell runs this program for each completion, so it can offer the names in the cluster.

use std::ffi::OsStr;
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

use clap::{Arg, Command, Parser};
use clap_complete::env::Shells;
use clap_complete::{ArgValueCompleter, CompleteEnv, CompletionCandidate, Shell};

use crate::client::admin::Error;
use crate::client::kubectl::{NAMESPACES, name};
use crate::client::proxies::{Proxies, Proxy, ProxyKind};
use crate::commands::Scope;
use crate::kubernetes::Object;
use crate::names::Names;
use crate::output::CommandResult;
use crate::traffic::Kind;

/// The script sets it to the shell's name.
const VARIABLE: &str = "AMBIENT_COMPLETE";
/// After this time, a cluster that does not respond has no names.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn script(shell: Shell) -> CommandResult {
    let shells = Shells::builtins();
    let completer = shells
        .completer(&shell.to_string())
        .ok_or_else(|| Error::new(shell, "it has no completion"))?;
    let mut script = Vec::new();
    let written =
        completer.write_registration(VARIABLE, "ambient", "ambient", "ambient", &mut script);
    written.map_err(|error| Error::new(shell, error))?;
    Ok((String::from_utf8_lossy(&script).into(), ExitCode::SUCCESS))
}

/// If a shell asks for completions, prints them and exits.
pub(crate) fn respond_to_shell(command: fn() -> Command) {
    CompleteEnv::with_factory(|| with_completers(command()))
        .var(VARIABLE)
        .complete();
}

type Lister = fn(&Typed, &str) -> Vec<String>;

fn with_completers(command: Command) -> Command {
    let name = command.get_name().to_owned();
    let with_completer = |argument: Arg| {
        let list: Lister = match (&*name, argument.get_id().as_str()) {
            (_, "namespace" | "system_namespace") => |typed, _| typed.objects(NAMESPACES),
            (_, "node") => |typed, _| typed.of_proxies(|proxy| vec![proxy.node.clone()]),
            (_, "context" | "remote_context") => |typed, _| typed.contexts(),
            (_, "proxy") => |typed, _| [typed.gateways(), vec!["ztunnel".to_owned()]].concat(),
            ("explain", "gateway" | "waypoint") => |typed, _| typed.gateways(),
            ("status" | "delete", "names") => |typed, _| {
                typed.of_proxies(|proxy| {
                    Vec::from_iter(
                        (proxy.kind == ProxyKind::Waypoint
                            && typed.scope.contains(&proxy.namespace))
                        .then(|| proxy.gateway.clone()),
                    )
                })
            },
            ("stat", "resource") => |typed, word| {
                typed.resources(
                    word,
                    &[
                        "namespaces",
                        "workloads",
                        "services",
                        "routes",
                        "deploy/",
                        "svc/",
                    ],
                )
            },
            ("explain", "source") => {
                |typed, word| typed.resources(word, &["deploy/", "pod/", "outside"])
            }
            ("explain", "destination") => |typed, word| typed.resources(word, &["svc/", "pod/"]),
            (_, "resource" | "from" | "to") => {
                |typed, word| typed.resources(word, &["ns/", "deploy/", "pod/", "svc/"])
            }
            _ => return argument,
        };
        argument.add(ArgValueCompleter::new(move |word: &OsStr| {
            complete(list, &word.to_string_lossy())
        }))
    };
    command
        .mut_args(with_completer)
        .mut_subcommands(with_completers)
}

fn complete(list: Lister, word: &str) -> Vec<CompletionCandidate> {
    let (sender, receiver) = mpsc::sync_channel(1);
    let start = word.to_owned();
    std::thread::spawn(move || Typed::read().map(|typed| sender.send(list(&typed, &start))));

    let mut names = receiver.recv_timeout(TIMEOUT).unwrap_or_default();
    // Bash inserts a completion without quoting it.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@".contains(c);
    names.retain(|name| name.starts_with(word) && name.chars().all(is_plain));
    names.sort();
    names.dedup();
    names.into_iter().map(CompletionCandidate::new).collect()
}

/// The options on the incomplete command line that select the cluster and the namespace.
#[derive(Parser)]
#[command(no_binary_name = true, args_override_self = true)]
struct Typed {
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    proxies: Proxies,
}

impl Typed {
    fn read() -> Option<Self> {
        // Bash splits a word at `=`.
        let line =
            Vec::from_iter(std::env::args_os().map(|word| word.to_string_lossy().into_owned()))
                .join("\0")
                .replace("\0=\0", "=");
        let mut words = line.split('\0').peekable();
        let mut options = Vec::new();
        while let Some(word) = words.next() {
            let (option, value) = word
                .split_once('=')
                .unwrap_or((word, words.peek().unwrap_or(&"")));
            match option {
                "--lab" => options.push(word.to_owned()),
                "-n" | "--namespace" | "--system-namespace" if name(value).is_ok() => {
                    options.push(format!("{option}={value}"))
                }
                "--context" | "--kubeconfig" | "--ztunnel" if !value.is_empty() => {
                    options.push(format!("{option}={value}"))
                }
                _ => {}
            }
        }
        Self::try_parse_from(options).ok()
    }

    fn objects(&self, path: &str) -> Vec<String> {
        let objects = self
            .proxies
            .ztunnels
            .cluster
            .items::<Object>(path)
            .unwrap_or_default();
        objects
            .into_iter()
            .map(|object| object.metadata.name)
            .collect()
    }

    fn contexts(&self) -> Vec<String> {
        let names = self.proxies.ztunnels.cluster.other(None, None).text(&[
            "config",
            "get-contexts",
            "--output=name",
        ]);
        names
            .unwrap_or_default()
            .lines()
            .map(str::to_owned)
            .collect()
    }

    fn of_proxies(&self, names: impl Fn(&Proxy) -> Vec<String>) -> Vec<String> {
        let found = self.proxies.discover(self.scope.namespace.as_deref());
        found
            .iter()
            .flat_map(|found| &found.proxies)
            .flat_map(|proxy| names(proxy))
            .collect()
    }

    fn gateways(&self) -> Vec<String> {
        self.of_proxies(|proxy| {
            Vec::from_iter(
                self.in_scope(Some(&proxy.namespace), &proxy.gateway)
                    .filter(|_| proxy.kind != ProxyKind::Ztunnel),
            )
        })
    }

    /// `starts` until the word has a kind, and then the names of that kind.
    fn resources(&self, word: &str, starts: &[&str]) -> Vec<String> {
        let Some((kind, _)) = word.split_once('/') else {
            return starts.iter().map(ToString::to_string).collect();
        };
        if Kind::parse(kind).is_none() {
            let workloads = Names::read(&self.proxies)
                .all
                .into_iter()
                .filter(|known| known.kind == Kind::Workload);
            return workloads
                .filter_map(|known| Some(format!("{}/{}", known.namespace?, known.name)))
                .collect();
        }

        let known = Names::read(&self.proxies)
            .all
            .into_iter()
            .filter(|known| Some(known.kind) == Kind::parse(kind));
        known
            .filter_map(|known| {
                Some(format!(
                    "{kind}/{}",
                    self.in_scope(known.namespace.as_deref(), &known.name)?
                ))
            })
            .collect()
    }

    /// The name with its namespace, unless an option gives that.
    fn in_scope(&self, namespace: Option<&str>, name: &str) -> Option<String> {
        match (namespace, &self.scope.namespace) {
            (Some(namespace), None) => Some(format!("{namespace}/{name}")),
            _ => namespace
                .is_none_or(|namespace| self.scope.contains(namespace))
                .then(|| name.to_owned()),
        }
    }
}
