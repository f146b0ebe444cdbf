// SPDX-License-Identifier: Apache-2.0
//! `e2e launch`: enters a network namespace, drops all but the granted capabilities, sets the parent-death signal, and
//! execs a command.
//!
//! This is a separate process because these changes require a single thread.

use std::ffi::{CString, OsString};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use rustix::process::{Signal, set_parent_process_death_signal};
use rustix::thread::{CapabilitySet, CapabilitySets};

use crate::isolation::container_view::ContainerView;
use crate::isolation::namespaces::{join_network, use_resolv_conf};
use crate::state::read_json;

/// Arguments of `e2e launch`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Launch {
    /// Network namespace to run in
    #[arg(long)]
    pub netns: Option<PathBuf>,
    /// resolv.conf to use instead of the node's
    #[arg(long)]
    pub resolv_conf: Option<PathBuf>,
    /// Cgroup to run in
    #[arg(long)]
    pub cgroup: Option<PathBuf>,
    /// File with the view of the container to run in
    #[arg(long)]
    pub view: Option<PathBuf>,
    /// Capabilities to keep, such as NET_ADMIN,SYS_ADMIN; `none` drops all [default: those of the lab]
    #[arg(long)]
    pub capabilities: Option<String>,
    #[arg(trailing_var_arg = true, required = true)]
    pub command: Vec<OsString>,
}

impl Launch {
    /// Builds the `e2e launch` command that runs `program`. `executable` is the `e2e` binary.
    pub(crate) fn command(
        executable: &Path,
        isolation: Isolation<'_>,
        grant: &CapabilityGrant,
        program: &Path,
    ) -> Command {
        let mut command = Command::new(executable);
        command.arg("launch");
        if let Some(netns) = isolation.netns {
            command.arg("--netns").arg(netns);
        }
        if let Some(file) = isolation.resolv_conf {
            command.arg("--resolv-conf").arg(file);
        }
        if let Some(cgroup) = isolation.cgroup {
            command.arg("--cgroup").arg(cgroup);
        }
        if let Some(view) = isolation.view {
            command.arg("--view").arg(view);
        }
        if let CapabilityGrant::Exactly(capabilities) = grant {
            command.arg("--capabilities").arg(format_set(*capabilities));
        }
        command.arg("--").arg(program);
        command
    }

    /// Execs the command. Returns only on error.
    pub(crate) fn exec(self) -> Result<()> {
        if let Some(cgroup) = &self.cgroup {
            enter_cgroup(cgroup)?;
        }
        if let Some(netns) = &self.netns {
            join_network(netns)?;
        }
        if let Some(file) = &self.resolv_conf {
            use_resolv_conf(file)?;
        }
        let (program, arguments) = self.command.split_first().context("no program given")?;
        let mut command = Command::new(program);
        if let Some(file) = &self.view {
            let is_e2e = std::env::current_exe().is_ok_and(|current| current == *program);
            let view: ContainerView = read_json(file)?;
            view.enter()?;
            // A volume may hide the directory of this binary.
            if is_e2e && !Path::new(program).exists() {
                command = Command::new("/proc/self/exe");
            }
            command.envs(view.environment);
        }
        adopt_terminal();
        if let Some(names) = &self.capabilities {
            keep_only(parse(names)?)?;
        }
        set_parent_process_death_signal(Some(Signal::KILL))
            .context("cannot set the parent-death signal")?;
        let error = command.args(arguments).exec();
        Err(error).with_context(|| format!("cannot run {}", Path::new(program).display()))
    }
}

/// Makes standard input the controlling terminal, if it is a terminal that no session has yet.
fn adopt_terminal() {
    let input = std::io::stdin();
    if std::io::IsTerminal::is_terminal(&input) && nix::sys::termios::tcgetsid(&input).is_err() {
        let adopted =
            rustix::process::setsid().and_then(|_| rustix::process::ioctl_tiocsctty(&input));
        let _runs_without_job_control = adopted;
    }
}

/// What a process enters before it starts. `None` inherits from the lab.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Isolation<'a> {
    pub netns: Option<&'a Path>,
    pub resolv_conf: Option<&'a Path>,
    pub cgroup: Option<&'a Path>,
    /// The file of a container's [`ContainerView`].
    pub view: Option<&'a Path>,
}

/// The capabilities that a process runs with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CapabilityGrant {
    /// Those of the lab process, for commands that root would run on a node.
    Inherit,
    Exactly(CapabilitySet),
}

impl CapabilityGrant {
    pub(crate) const NONE: Self = Self::Exactly(CapabilitySet::empty());

    /// Parses a container's `securityContext.capabilities`. `drop` is applied before `add`.
    ///
    /// Without `drop: [ALL]` a container starts from the set that container runtimes grant by default.
    pub(crate) fn from_security_context(add: &[String], drop: &[String]) -> Result<Self> {
        let mut granted = runtime_defaults();
        for name in drop {
            granted &= if name.eq_ignore_ascii_case("all") {
                CapabilitySet::empty()
            } else {
                !parse_name(name)?
            };
        }
        for name in add {
            granted |= if name.eq_ignore_ascii_case("all") {
                CapabilitySet::all()
            } else {
                parse_name(name)?
            };
        }
        Ok(Self::Exactly(granted))
    }
}

fn runtime_defaults() -> CapabilitySet {
    CapabilitySet::CHOWN
        | CapabilitySet::DAC_OVERRIDE
        | CapabilitySet::FSETID
        | CapabilitySet::FOWNER
        | CapabilitySet::MKNOD
        | CapabilitySet::NET_RAW
        | CapabilitySet::SETGID
        | CapabilitySet::SETUID
        | CapabilitySet::SETFCAP
        | CapabilitySet::SETPCAP
        | CapabilitySet::NET_BIND_SERVICE
        | CapabilitySet::SYS_CHROOT
        | CapabilitySet::KILL
        | CapabilitySet::AUDIT_WRITE
}

fn parse_name(name: &str) -> Result<CapabilitySet> {
    let upper = name.to_ascii_uppercase();
    let short = upper.strip_prefix("CAP_").unwrap_or(&upper);
    CapabilitySet::from_name(short).with_context(|| format!("unknown capability `{name}`"))
}

fn parse(names: &str) -> Result<CapabilitySet> {
    let mut set = CapabilitySet::empty();
    for name in names
        .split(',')
        .filter(|name| !name.is_empty() && *name != "none")
    {
        set |= parse_name(name)?;
    }
    Ok(set)
}

fn format_set(set: CapabilitySet) -> String {
    if set.is_empty() {
        return "none".into();
    }
    set.iter_names()
        .map(|(name, _)| name)
        .collect::<Vec<_>>()
        .join(",")
}

/// Restricts this process to these capabilities, permanently and across exec.
fn keep_only(allowed: CapabilitySet) -> Result<()> {
    let permitted = rustix::thread::capabilities(None)
        .context("cannot read capabilities")?
        .permitted;
    for capability in CapabilitySet::all().iter() {
        // An older kernel may not know the newest capabilities.
        let known = rustix::thread::capability_is_in_bounding_set(capability).unwrap_or(false);
        if known && !allowed.contains(capability) {
            rustix::thread::remove_capability_from_bounding_set(capability)
                .context("cannot drop a capability")?;
        }
    }
    rustix::thread::clear_ambient_capability_set().context("cannot clear ambient capabilities")?;
    let kept = allowed & permitted;
    let sets = CapabilitySets {
        effective: kept,
        permitted: kept,
        inheritable: CapabilitySet::empty(),
    };
    rustix::thread::set_capabilities(None, sets).context("cannot set capabilities")
}

/// Sets the process name that `ps` shows (at most 15 bytes).
pub(crate) fn set_process_name(name: &str) -> Result<()> {
    let name = CString::new(name).context("a process name")?;
    rustix::thread::set_name(&name).context("cannot name the process")
}

/// Moves the calling process into a cgroup.
fn enter_cgroup(cgroup: &Path) -> Result<()> {
    let file = cgroup.join("cgroup.procs");
    // Pid 0 means the writing process.
    std::fs::write(&file, "0").with_context(|| format!("cannot enter {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strings(list: &[&str]) -> Vec<String> {
        list.iter().map(|item| (*item).to_owned()).collect()
    }

    #[test]
    fn drop_all_keeps_only_the_added_capabilities() {
        let grant = CapabilityGrant::from_security_context(
            &strings(&["NET_ADMIN", "SYS_ADMIN", "NET_RAW"]),
            &strings(&["ALL"]),
        )
        .unwrap();
        let expected = CapabilitySet::NET_ADMIN | CapabilitySet::SYS_ADMIN | CapabilitySet::NET_RAW;
        assert_eq!(grant, CapabilityGrant::Exactly(expected));
    }

    #[test]
    fn a_container_gets_no_net_admin_by_default() {
        let CapabilityGrant::Exactly(set) =
            CapabilityGrant::from_security_context(&[], &[]).unwrap()
        else {
            panic!("expected an explicit set")
        };
        assert!(
            !set.contains(CapabilitySet::NET_ADMIN)
                && set.contains(CapabilitySet::NET_BIND_SERVICE)
        );
    }

    #[test]
    fn capabilities_round_trip_through_the_command_line() {
        let set = CapabilitySet::NET_ADMIN | CapabilitySet::SYS_PTRACE;
        assert_eq!(parse(&format_set(set)).unwrap(), set);
        assert_eq!(
            parse(&format_set(CapabilitySet::empty())).unwrap(),
            CapabilitySet::empty()
        );
    }

    #[test]
    fn an_unknown_capability_is_named() {
        let error = CapabilityGrant::from_security_context(&strings(&["FLY"]), &[]).unwrap_err();
        assert!(error.to_string().contains("FLY"), "{error}");
    }
}
