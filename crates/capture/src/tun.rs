// SPDX-License-Identifier: Apache-2.0
//! TUN devices: packets routed to the device are read from a file descriptor, and packets written to it arrive on the
//! device. Used for the links of the test lab; it lives in this crate because it needs an unsafe ioctl.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

use crate::Netns;

/// Creates a device in a namespace. It is down, has no address, and is removed when the descriptor is closed.
///
/// Each read returns one raw IP packet, with checksums filled in; each write takes one.
///
/// # Errors
/// The kernel has no TUN support, this process may not use it, or the name is taken.
pub fn create(netns: &Netns, name: &str) -> io::Result<OwnedFd> {
    netns.enter(|| {
        // The device belongs to the namespace in which the file is opened.
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(libc::O_NONBLOCK)
            .open("/dev/net/tun")?;
        name_device(&file, name)?;
        Ok(file.into())
    })?
}

#[expect(unsafe_code, reason = "no safe wrapper of this ioctl exists")]
fn name_device(file: &File, name: &str) -> io::Result<()> {
    if name.is_empty() || name.len() >= libc::IFNAMSIZ || name.contains('\0') {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("{name:?} is not a valid device name"),
        ));
    }
    // SAFETY: all-zero bytes are a valid ifreq: arrays of integers and a union of such.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = libc::c_char::from_ne_bytes([byte]);
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: TUNSETIFF reads and writes one ifreq, which lives on this stack frame during the call; the descriptor is
    // open while `file` is borrowed.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    nix::Error::result(result)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn devices(netns: &Netns) -> String {
        // The file lists the devices in the namespace of the thread that opens it.
        let list = || std::fs::read_to_string("/proc/thread-self/net/dev");
        netns.enter(list).unwrap().unwrap()
    }

    #[test]
    fn a_device_lives_as_long_as_its_descriptor() {
        let netns =
            Netns::create().expect("creating a network namespace needs root, or `unshare -Urnm`");
        let device = create(&netns, "wire").unwrap();
        assert!(devices(&netns).contains("wire"));
        assert!(create(&netns, "wire").is_err(), "the name is taken");
        drop(device);
        assert!(!devices(&netns).contains("wire"));
    }

    #[test]
    fn an_invalid_name_is_rejected() {
        let netns = Netns::current().unwrap();
        for name in ["", "sixteen-letters.", "a\0b"] {
            let error = create(&netns, name).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{name:?}");
        }
    }
}
