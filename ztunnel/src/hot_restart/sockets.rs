// SPDX-License-Identifier: Apache-2.0
//! Named sockets that are passed between processes in a hot restart.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// More than any pod or process has. The kernel passes at most 253 in one message.
const MAX_SOCKETS: usize = 64;

/// Owned sockets, each with a name. Those that are not taken are closed on drop.
#[derive(Debug, Default)]
pub(crate) struct NamedSockets(Vec<(String, OwnedFd)>);

impl NamedSockets {
    /// Adds a duplicate of a socket.
    ///
    /// # Errors
    /// The process is out of file descriptors.
    pub(crate) fn add(&mut self, name: &str, socket: &impl AsFd) -> io::Result<()> {
        let duplicate = socket.as_fd().try_clone_to_owned()?;
        self.0.push((name.to_owned(), duplicate));
        Ok(())
    }

    /// Removes and returns the first socket with this name.
    pub(crate) fn take(&mut self, name: &str) -> Option<OwnedFd> {
        let index = self.0.iter().position(|(other, _)| other == name)?;
        Some(self.0.remove(index).1)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.0.iter().map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn fds(&self) -> Vec<BorrowedFd<'_>> {
        self.0.iter().map(|(_, fd)| fd.as_fd()).collect()
    }

    /// Pairs received names with descriptors. The counts must match.
    pub(super) fn from_wire(names: Vec<String>, fds: Vec<OwnedFd>) -> Result<Self, String> {
        if names.len() != fds.len() || fds.len() > MAX_SOCKETS {
            return Err(format!(
                "received {} descriptors for {} names",
                fds.len(),
                names.len()
            ));
        }
        Ok(Self(names.into_iter().zip(fds).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_are_taken_by_name() {
        let sockets = [7, 8].map(|_| std::net::TcpListener::bind("127.0.0.1:0").expect("binds"));
        let mut named = NamedSockets::default();
        for (name, socket) in ["a", "b"].into_iter().zip(&sockets) {
            named.add(name, socket).expect("duplicates");
        }
        assert_eq!(named.names(), ["a", "b"]);
        let b: std::net::TcpListener = named.take("b").expect("is there").into();
        assert_eq!(
            b.local_addr().expect("is bound"),
            sockets[1].local_addr().expect("is bound")
        );
        assert!(named.take("b").is_none());
        assert_eq!(named.len(), 1);
        assert!(NamedSockets::from_wire(vec!["x".into()], vec![]).is_err());
    }
}
