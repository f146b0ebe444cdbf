// SPDX-License-Identifier: Apache-2.0
//! Network namespace handles: open one, compare two, run code inside one.
//!
//! A namespace exists as long as a file descriptor refers to it, so the [`Netns`] of a deleted pod stays valid and
//! harmless. Short work (creating a socket) enters on the calling thread; long work (netlink exchanges) gets its own
//! thread.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;

use nix::sched::{CloneFlags, setns, unshare};

const THREAD_NETNS_PATH: &str = "/proc/thread-self/ns/net";

/// An open handle to a network namespace.
#[derive(Debug, Clone)]
pub struct Netns {
    fd: Arc<OwnedFd>,
    id: NetnsId,
    /// Every thread of the process is always in this namespace.
    is_resident: bool,
}

/// Identifies a network namespace while it exists. The kernel may reuse the ID afterwards, so keep the [`Netns`] open
/// when comparing IDs taken at different times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NetnsId {
    pub dev: u64,
    pub ino: u64,
}

impl Netns {
    /// The namespace of the calling thread.
    pub fn current() -> io::Result<Self> {
        Self::open(THREAD_NETNS_PATH)
    }

    /// The namespace of a process that never enters another one. [`Self::enter`] then needs no `CAP_SYS_ADMIN`.
    pub fn resident() -> io::Result<Self> {
        Ok(Self {
            is_resident: true,
            ..Self::current()?
        })
    }

    /// Opens the namespace at a path: `/proc/<pid>/ns/net` or a bind mount such as `/var/run/netns/<name>`.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::from_fd(File::open(path)?.into())
    }

    /// Wraps a descriptor, often one received from another process. Fails if it is not a network namespace.
    pub fn from_fd(fd: OwnedFd) -> io::Result<Self> {
        let file = File::from(fd);
        require_network_namespace(&file)?;
        let metadata = file.metadata()?;
        Ok(Self {
            id: NetnsId {
                dev: metadata.dev(),
                ino: metadata.ino(),
            },
            fd: Arc::new(file.into()),
            is_resident: false,
        })
    }

    /// Creates an empty, unnamed namespace that is destroyed with its last handle. Its loopback is down.
    pub fn create() -> io::Result<Self> {
        std::thread::Builder::new()
            .name("netns-create".into())
            .spawn(|| {
                unshare(CloneFlags::CLONE_NEWNET)?;
                Self::current()
            })?
            .join()
            .expect("broken invariant: creating a namespace does not panic")
    }

    pub fn id(&self) -> NetnsId {
        self.id
    }

    /// Runs `work` with the calling thread inside this namespace, then switches back.
    ///
    /// For short synchronous work: sockets stay in the namespace where they were created, so only their creation
    /// belongs here. A failure to switch back aborts the process, since the thread would otherwise proxy other pods'
    /// traffic in the wrong namespace. The thread's original namespace is cached on the first call and must not be
    /// changed by other means.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> io::Result<T> {
        if self.is_resident {
            return Ok(work());
        }
        let previous = restore_target()?;
        setns(self.fd.as_fd(), CloneFlags::CLONE_NEWNET)?;
        DEPTH.set(DEPTH.get() + 1);
        let _guard = RestoreGuard { previous };
        Ok(work())
    }

    /// Spawns a thread that runs entirely inside this namespace, for slow or blocking work.
    pub fn spawn_thread_in<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<JoinHandle<io::Result<T>>> {
        let netns = self.clone();
        std::thread::Builder::new()
            .name(name.into())
            .spawn(move || {
                setns(netns.fd.as_fd(), CloneFlags::CLONE_NEWNET)?;
                Ok(work())
            })
    }

    /// The current addresses of the namespace's interfaces, including loopback.
    ///
    /// # Errors
    /// Entering the namespace fails, or `getifaddrs` does, which needs a file descriptor.
    pub fn addresses(&self) -> io::Result<BTreeSet<IpAddr>> {
        let interfaces = self.enter(nix::ifaddrs::getifaddrs)??;
        let addresses = interfaces.filter_map(|interface| interface.address);
        let ip = |address: nix::sys::socket::SockaddrStorage| {
            let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
            v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
        };
        Ok(addresses.filter_map(ip).collect())
    }

    /// Brings the loopback interface up, as in a pod sandbox.
    pub fn loopback_up(&self) -> io::Result<()> {
        self.enter(set_loopback_up)?
    }
}

impl AsFd for Netns {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl PartialEq for Netns {
    fn eq(&self, other: &Self) -> bool {
        // Both are held open here, so equal ids are the same namespace.
        self.id == other.id
    }
}

impl Eq for Netns {}

impl std::fmt::Display for NetnsId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "net:[{}]", self.ino)
    }
}

thread_local! {
    /// This thread's original namespace. Cached, because a proxy enters a namespace for each connection.
    static ORIGINAL: RefCell<Option<Rc<File>>> = const { RefCell::new(None) };
    /// The nesting depth of `enter` calls.
    static DEPTH: Cell<usize> = const { Cell::new(0) };
}

/// The namespace to switch back to: the original one, or the current one in a nested call.
fn restore_target() -> io::Result<Rc<File>> {
    if DEPTH.get() > 0 {
        return Ok(Rc::new(File::open(THREAD_NETNS_PATH)?));
    }
    ORIGINAL.with_borrow_mut(|original| match original {
        Some(original) => Ok(Rc::clone(original)),
        None => Ok(Rc::clone(
            original.insert(Rc::new(File::open(THREAD_NETNS_PATH)?)),
        )),
    })
}

/// Switches the thread back and lowers [`DEPTH`] on drop, even if the work panics.
struct RestoreGuard {
    previous: Rc<File>,
}

impl Drop for RestoreGuard {
    fn drop(&mut self) {
        DEPTH.set(DEPTH.get() - 1);
        if let Err(error) = setns(&*self.previous, CloneFlags::CLONE_NEWNET) {
            eprintln!("failed to restore the original network namespace: {error}");
            std::process::abort();
        }
    }
}

#[expect(unsafe_code, reason = "no safe wrapper of this ioctl exists")]
fn require_network_namespace(file: &File) -> io::Result<()> {
    // From linux/nsfs.h: _IO(0xb7, 3).
    const NS_GET_NSTYPE: libc::Ioctl = 0xb703u16 as libc::Ioctl;
    // SAFETY: NS_GET_NSTYPE takes no argument and touches no memory; the descriptor is open while `file` is borrowed.
    let kind = unsafe { libc::ioctl(file.as_raw_fd(), NS_GET_NSTYPE) };
    if kind == libc::CLONE_NEWNET {
        return Ok(());
    }
    let found = match kind {
        -1 => io::Error::last_os_error().to_string(),
        other => format!("a namespace of type {other:#x}"),
    };
    Err(io::Error::new(
        io::ErrorKind::InvalidInput,
        format!("not a network namespace: {found}"),
    ))
}

#[expect(unsafe_code, reason = "no safe wrapper of this ioctl exists")]
fn set_loopback_up() -> io::Result<()> {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None)?;
    // SAFETY: all-zero bytes are a valid ifreq: arrays of integers and a union of such.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name[0] = b'l' as libc::c_char;
    request.ifr_name[1] = b'o' as libc::c_char;
    request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_short;
    // SAFETY: SIOCSIFFLAGS reads one ifreq, which lives on this stack frame during the call.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request) };
    nix::Error::result(result)?;
    Ok(())
}
