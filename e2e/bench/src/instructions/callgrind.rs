// SPDX-License-Identifier: Apache-2.0
//! Parses callgrind output into the self cost (exclusive instruction count) of each function.
//!
//! See "Callgrind Format Specification" in the valgrind manual. Lines that set the location are followed by lines with
//! a position and a cost. The line after `calls=` is the inclusive cost of a call, which is not the caller's self cost.

use std::collections::{BTreeMap, HashMap};

use anyhow::{Context as _, Result, bail};

/// Returns the self cost of each function.
pub(super) fn costs(text: &str) -> Result<BTreeMap<String, u64>> {
    let mut functions = NameTable::default();
    let mut function = String::new();
    let (mut costs, mut is_call_cost) = (BTreeMap::new(), false);
    for (number, line) in text.lines().enumerate() {
        let context = || format!("line {}: {line:?}", number + 1);
        match line.split_once('=') {
            Some(("fn", name)) => function = functions.resolve(name).with_context(context)?,
            // Callee lines can define names that later lines refer to by number.
            Some(("cfn", name)) => drop(functions.resolve(name).with_context(context)?),
            Some(("calls", _)) => is_call_cost = true,
            Some(_) => {}
            None if line.starts_with(['+', '-', '*']) || line.starts_with(char::is_numeric) => {
                if std::mem::take(&mut is_call_cost) {
                    continue;
                }
                let cost = line.split_whitespace().nth(1).map_or(Ok(0), str::parse);
                *costs.entry(function.clone()).or_default() += cost.with_context(context)?;
            }
            None => {}
        }
    }
    if costs.is_empty() {
        bail!("no cost lines found");
    }
    Ok(costs)
}

/// Name compression table: `(7) name` the first time, `(7)` later.
#[derive(Default)]
struct NameTable(HashMap<String, String>);

impl NameTable {
    fn resolve(&mut self, text: &str) -> Result<String> {
        let Some((number, name)) = text.strip_prefix('(').and_then(|text| text.split_once(')'))
        else {
            return Ok(text.to_owned());
        };
        let name = name.trim();
        if !name.is_empty() {
            self.0.insert(number.to_owned(), name.to_owned());
        }
        let known = self.0.get(number);
        known
            .cloned()
            .with_context(|| format!("name ({number}) is not defined"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = "# callgrind format
version: 1
creator: callgrind-3.19.0
positions: line
events: Ir
summary: 1010

ob=(1) /bin/work
fl=(1) work.rs
fn=(1) main
16 400
+1 100
cob=(2) /lib/libc.so.6
cfi=(2) string.c
cfn=(2) memcpy
calls=1 50
* 400
fi=(3) lib.rs
-2 5
fe=(1)
+1 5

ob=(2)
fl=(2)
fn=(2)
50 400
";

    #[test]
    fn call_cost_is_attributed_only_to_callee() {
        let expected = [("main".to_owned(), 510), ("memcpy".to_owned(), 400)];
        assert_eq!(costs(EXAMPLE).unwrap(), expected.into());
    }

    #[test]
    fn malformed_input_is_an_error() {
        for bad in ["", "events: Ir\n", "fn=(3)\n1 1\n", "fn=main\n1 many\n"] {
            assert!(costs(bad).is_err(), "{bad:?}");
        }
    }
}
