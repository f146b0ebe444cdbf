// SPDX-License-Identifier: Apache-2.0
//! Finds the kernel modules that rules need and the kernel lacks. Its own answer is only "No such file or directory".

use std::collections::BTreeMap;

use nix::errno::Errno;

use super::Transaction;
use crate::expression::Expression;
use crate::model::{BaseChain, ChainKind};

/// The expressions that a kernel can be built without, each with its module.
const OPTIONAL_EXPRESSIONS: [(&str, &str); 12] = [
    ("counter", "nft_counter"),
    ("ct", "nft_ct"),
    ("fib", "nft_fib_inet"),
    ("limit", "nft_limit"),
    ("log", "nft_log"),
    ("masq", "nft_masq"),
    ("nat", "nft_nat"),
    ("queue", "nft_queue"),
    ("redir", "nft_redir"),
    ("reject", "nft_reject_inet"),
    ("target", "xt_NFQUEUE"),
    ("tproxy", "nft_tproxy"),
];

/// The modules that a transaction uses, each with one of its uses.
#[derive(Default)]
pub(crate) struct UsedModules(BTreeMap<&'static str, Use>);

enum Use {
    Chain(BaseChain),
    Expression(Expression),
}

impl UsedModules {
    pub(crate) fn add_chain(&mut self, base: BaseChain) {
        if base.kind == ChainKind::Nat {
            self.0.insert("nft_chain_nat", Use::Chain(base));
        }
    }

    pub(crate) fn add_expression(&mut self, expression: Expression) {
        let mut optional = OPTIONAL_EXPRESSIONS.iter();
        if let Some((_, module)) = optional.find(|(name, _)| *name == expression.name) {
            self.0.insert(module, Use::Expression(expression));
        }
    }

    /// Tries each use alone. The kernel loads the modules that it has, and changes nothing else.
    pub(crate) fn missing(&self) -> Vec<&'static str> {
        let is_missing = |usage: &Use| {
            let trial = match usage {
                Use::Chain(base) => Transaction::trial(Some(*base), Vec::new()),
                Use::Expression(expression) => Transaction::trial(None, vec![expression.clone()]),
            };
            trial == Some(Errno::ENOENT)
        };
        let missing = self.0.iter().filter(|(_, usage)| is_missing(usage));
        missing.map(|(module, _)| *module).collect()
    }
}

#[cfg(test)]
mod tests {
    use capture::Netns;

    use super::*;
    use crate::expression::lower;
    use crate::model::{Action, Hook, Match, Rule, Transport};

    #[test]
    fn only_an_expression_that_the_kernel_does_not_know_is_missing() {
        let mut used = UsedModules::default();
        used.add_chain(BaseChain {
            kind: ChainKind::Nat,
            hook: Hook::Output,
            priority: 0,
        });
        let matches = [
            Match::Reply,
            Match::LocalSource,
            Match::Tproxy(Transport::Udp, 1),
        ];
        for expression in lower(&Rule::new(matches, Action::Redirect(1))) {
            used.add_expression(expression);
        }
        let Some(Use::Expression(fib)) = used.0.get_mut("nft_fib_inet") else {
            panic!("the rule has no fib");
        };
        fib.name = "unknown";

        let netns = Netns::create().unwrap();
        assert_eq!(netns.enter(|| used.missing()).unwrap(), ["nft_fib_inet"]);
        let left = netns.enter(|| crate::existing(&[crate::transaction::TRIAL]));
        assert!(left.unwrap().unwrap().is_empty());
    }
}
