// SPDX-License-Identifier: Apache-2.0
// SPDX-License-Identifier: Apache-2.0
//! Finds the chains, in any table of nftables or `iptables-nft`, that can refuse packets to this host.

use netlink_bindings::nftables::Nfgenmsg;

use crate::NftError;
use crate::ruleset::{ACCEPT, Ruleset};

/// The input chains that have a rule, or a policy other than `accept`, as `FAMILY TABLE CHAIN`.
pub fn input_chains() -> Result<Vec<String>, NftError> {
    let families = [
        ("inet", libc::NFPROTO_INET),
        ("ip", libc::NFPROTO_IPV4),
        ("ip6", libc::NFPROTO_IPV6),
    ];
    let mut found = Vec::new();
    for (family, number) in families {
        let header = Nfgenmsg {
            nfgen_family: number as u8,
            ..Nfgenmsg::default()
        };
        for (table, contents) in Ruleset::read_family(&header)?.tables {
            for (name, chain) in contents.chains {
                let filters = chain.base.is_some_and(|base| {
                    base.hook == libc::NF_INET_LOCAL_IN as u32
                        && base.kind == "filter"
                        && (base.policy != ACCEPT || !chain.rules.is_empty())
                });
                if filters && !contents.dormant {
                    found.push(format!("{family} {table} {name}"));
                }
            }
        }
    }
    Ok(found)
}
