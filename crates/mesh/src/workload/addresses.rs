// SPDX-License-Identifier: Apache-2.0
//! A workload's IP addresses, without an allocation for a single one.

use std::fmt;
use std::net::IpAddr;
use std::ops::Deref;

/// A list of IP addresses. Dereferences to a slice.
#[derive(Clone, PartialEq, Eq)]
pub struct IpAddresses(Repr);

#[derive(Clone, PartialEq, Eq)]
enum Repr {
    One(IpAddr),
    /// None, or more than one.
    Other(Box<[IpAddr]>),
}

impl Default for IpAddresses {
    fn default() -> Self {
        Self(Repr::Other(Box::default()))
    }
}

impl Deref for IpAddresses {
    type Target = [IpAddr];

    fn deref(&self) -> &[IpAddr] {
        match &self.0 {
            Repr::One(address) => std::slice::from_ref(address),
            Repr::Other(addresses) => addresses,
        }
    }
}

impl<'a> IntoIterator for &'a IpAddresses {
    type Item = &'a IpAddr;
    type IntoIter = std::slice::Iter<'a, IpAddr>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl FromIterator<IpAddr> for IpAddresses {
    fn from_iter<I: IntoIterator<Item = IpAddr>>(addresses: I) -> Self {
        let mut rest = addresses.into_iter().fuse();
        Self(match (rest.next(), rest.next()) {
            (Some(only), None) => Repr::One(only),
            (first, second) => Repr::Other(first.into_iter().chain(second).chain(rest).collect()),
        })
    }
}

impl<const N: usize> From<[IpAddr; N]> for IpAddresses {
    fn from(addresses: [IpAddr; N]) -> Self {
        addresses.into_iter().collect()
    }
}

impl fmt::Debug for IpAddresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        <[IpAddr]>::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_of_any_length_keep_their_order() {
        let all = ["10.0.0.2", "fd00::1", "10.0.0.1"].map(|text| text.parse().unwrap());
        for length in 0..=all.len() {
            let addresses: IpAddresses = all[..length].iter().copied().collect();
            assert_eq!(*addresses, all[..length]);
            assert_eq!(addresses == IpAddresses::default(), length == 0);
        }
    }
}
