// SPDX-License-Identifier: Apache-2.0
//! Linux namespaces of the lab: how its first process creates them, and how later commands join them.
//!
//! All of this requires a single-threaded process, so it runs before any runtime starts. Creation takes two steps,
//! because only the children of a process that unshares its pid namespace are inside the new one:
//!
//! ```text
//!  e2e up / a test ──► `e2e enter-lab`: unshare, map the user ──► `e2e run-lab`: pid 1 of the lab, exits on stdin EOF
//! ```
//! When pid 1 exits, for any reason, the kernel kills every process of the lab and removes its mounts and networks.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Command, ExitCode, ExitStatus};

use anyhow::{Context as _, Result, bail};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use rustix::thread::CapabilitySet;

use crate::state::{LabRecord, StateDir, process_start_time};

/// Unshares the mount, network and pid namespaces. An unprivileged user also gets a user namespace, in which it is
/// root. Only children of this process are in the new pid namespace.
pub(crate) fn unshare_all() -> Result<()> {
    let mut flags = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWPID;
    let (uid, gid) = (nix::unistd::geteuid(), nix::unistd::getegid());
    let as_user = !privileged()?;
    if as_user {
        flags |= CloneFlags::CLONE_NEWUSER;
    }
    unshare(flags).context(if as_user {
        "cannot create a user namespace; run as root, or allow them (sysctl user.max_user_namespaces, kernel.unprivileged_userns_clone)"
    } else {
        "cannot create namespaces although this process is root; is it in a container without CAP_SYS_ADMIN?"
    })?;
    if as_user {
        std::fs::write("/proc/self/setgroups", "deny")
            .context("cannot deny setgroups in the new user namespace")?;
        std::fs::write("/proc/self/uid_map", format!("0 {uid} 1\n"))
            .context("cannot map this user to root in the lab")?;
        std::fs::write("/proc/self/gid_map", format!("0 {gid} 1\n"))
            .context("cannot map this group to root's group in the lab")?;
    }
    make_mounts_private().context(
        "cannot change mounts in the lab's own namespace; where AppArmor confines user namespaces, run as root or \
         set kernel.apparmor_restrict_unprivileged_userns=0",
    )
}

/// Whether this process can create network and mount namespaces without a user namespace.
fn privileged() -> Result<bool> {
    let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::NET_ADMIN;
    let capabilities = rustix::thread::capabilities(None)
        .context("cannot read the capabilities of this process")?;
    Ok(nix::unistd::geteuid().is_root() && capabilities.effective.contains(needed))
}

/// Makes all mounts private, so that the lab's mounts do not propagate to the host.
fn make_mounts_private() -> nix::Result<()> {
    mount(
        None::<&str>,
        "/",
        None::<&str>,
        MsFlags::MS_REC | MsFlags::MS_PRIVATE,
        None::<&str>,
    )
}

/// Mounts a /proc with only the lab's processes. Must run inside the new pid namespace.
///
/// Failure is harmless: the kernel denies this in a container that masks parts of /proc, and the outer /proc works too.
pub(crate) fn mount_proc() -> nix::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("proc"), "/proc", Some("proc"), flags, None::<&str>)
}

/// Mounts a small tmpfs over a directory, in the lab's mount namespace.
pub(crate) fn mount_small_disk(directory: &Path) -> Result<()> {
    mount(
        Some("small-disk"),
        directory,
        Some("tmpfs"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC,
        Some(SMALL_DISK_OPTIONS),
    )
    .with_context(|| format!("cannot mount a small disk at {}", directory.display()))
}

/// Large enough for a test's normal writes, and quick to fill.
const SMALL_DISK_OPTIONS: &str = "size=8m,mode=0700";

/// Unmounts a small disk, even if files on it are still open.
pub(crate) fn unmount_small_disk(directory: &Path) -> Result<()> {
    umount2(directory, MntFlags::MNT_DETACH)
        .with_context(|| format!("cannot unmount {}", directory.display()))
}

/// Bind-mounts the lab's hosts file over `/etc/hosts`.
pub(crate) fn mount_hosts(hosts: &Path) -> Result<()> {
    mount(
        Some(hosts),
        "/etc/hosts",
        None::<&str>,
        MsFlags::MS_BIND,
        None::<&str>,
    )
    .context("cannot mount the lab's hosts file over /etc/hosts in the lab's mount namespace")
}

/// Bind-mounts a file over `/etc/resolv.conf`, in the mount namespace of the calling process.
pub(crate) fn mount_resolv_conf(file: &Path) -> Result<()> {
    const TARGET: &str = "/etc/resolv.conf";
    mount(
        Some(file),
        TARGET,
        None::<&str>,
        MsFlags::MS_BIND,
        None::<&str>,
    )
    .with_context(|| format!("cannot mount {} over {TARGET}", file.display()))
}

/// Moves the calling process into a new mount namespace, with this file as `/etc/resolv.conf`.
pub(crate) fn use_resolv_conf(file: &Path) -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNS).context("cannot create a mount namespace")?;
    make_mounts_private().context("cannot change mounts in a mount namespace")?;
    mount_resolv_conf(file)
}

/// Which of the lab's namespaces a command joins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JoinScope {
    /// The user and mount namespaces. The process may start threads afterwards.
    Mounts,
    /// Also the pid namespace, for children. The process cannot start threads afterwards.
    MountsAndPids,
}

/// Moves this process into the lab's user and mount namespaces and, depending on `scope`, its children into the pid
/// namespace.
pub(crate) fn join(lab: &LabRecord, scope: JoinScope) -> Result<()> {
    if process_start_time(lab.pid) != Some(lab.started) {
        bail!(
            "the lab `{}` is not running (its process {} exited); start it again with `e2e up`",
            lab.name,
            lab.pid
        );
    }
    let cwd = std::env::current_dir().context("the current directory")?;
    let open = |kind: &str| {
        let path = format!("/proc/{}/ns/{kind}", lab.pid);
        File::open(&path)
            .with_context(|| format!("cannot open {path}; does the lab belong to another user?"))
    };
    let (user, mounts, pids) = (
        open("user")?,
        open("mnt")?,
        open("pid_for_children").or_else(|_| open("pid"))?,
    );
    let current = std::fs::metadata("/proc/self/ns/user").context("/proc/self/ns/user")?;
    if current.ino() != user.metadata()?.ino() {
        setns(user, CloneFlags::CLONE_NEWUSER).context("cannot join the lab's user namespace")?;
    }
    if scope == JoinScope::MountsAndPids {
        setns(pids, CloneFlags::CLONE_NEWPID).context("cannot join the lab's pid namespace")?;
    }
    setns(mounts, CloneFlags::CLONE_NEWNS).context("cannot join the lab's mount namespace")?;
    // Joining a mount namespace moves to its root directory.
    std::env::set_current_dir(&cwd)
        .or_else(|_| std::env::set_current_dir("/"))
        .context("cannot set the working directory")
}

/// Moves this process into the network namespace at `path`.
pub(crate) fn join_network(path: &Path) -> Result<()> {
    let netns =
        File::open(path).with_context(|| format!("no network namespace at {}", path.display()))?;
    setns(netns, CloneFlags::CLONE_NEWNET)
        .with_context(|| format!("cannot enter the network namespace {}", path.display()))
}

/// Runs a command to completion and returns its exit code.
pub(crate) fn run_to_exit(mut command: Command) -> Result<ExitCode> {
    let program = command.get_program().to_string_lossy().into_owned();
    let status = command
        .status()
        .with_context(|| format!("cannot run {program}"))?;
    Ok(exit_code(status))
}

/// An exit status as shells report it: 128 + signal for a process that was killed.
pub(crate) fn exit_code(status: ExitStatus) -> ExitCode {
    use std::os::unix::process::ExitStatusExt as _;
    let code = status
        .code()
        .unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
    ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX))
}

/// Joins the lab of a state directory.
pub(crate) fn join_lab(state: &StateDir, scope: JoinScope) -> Result<LabRecord> {
    let lab = state.read_record()?;
    join(&lab, scope)?;
    Ok(lab)
}
