// SPDX-License-Identifier: Apache-2.0
//! Whether the nodes reach a linked cluster, from the connections that each ztunnel has just tried. Pure.

use admin_api::ztunnel::ClusterPaths;

use crate::client::ztunnels::QueryResult;
use crate::commands::check::Level;

/// The response of each ztunnel, or why they could not be listed.
pub(super) type NodePaths = Result<Vec<QueryResult<ClusterPaths>>, String>;

pub(super) fn check(paths: Option<&NodePaths>, remote: &str) -> Vec<(Level, String)> {
    const UNTESTED: &str = "the path from the nodes is not tested";
    let ztunnels = match paths {
        None => {
            return vec![(
                Level::Ok,
                format!("{UNTESTED}, because the control plane is given by its address"),
            )];
        }
        Some(Err(error)) => return vec![(Level::Warning, format!("{UNTESTED}: {error}"))],
        Some(Ok(ztunnels)) => ztunnels,
    };

    let (mut reaching, mut cut_off, mut impaired, mut silent) =
        (0, Vec::new(), Vec::new(), Vec::new());
    for QueryResult { target, result } in ztunnels {
        let attempts = match result {
            Ok(paths) => paths.clusters.get(remote).map_or(&[][..], Vec::as_slice),
            Err(error) => {
                silent.push(error.to_string());
                continue;
            }
        };
        let failed = attempts.iter().filter_map(|attempt| {
            let error = attempt.error.as_ref()?;
            Some(format!("{target} to {}: {error}", attempt.address))
        });
        let mut failed = Vec::from_iter(failed);
        match failed.len() {
            0 => reaching += usize::from(!attempts.is_empty()),
            all if all == attempts.len() => cut_off.push(failed.remove(0)),
            _ => impaired.push(failed.remove(0)),
        }
    }

    let total = ztunnels.len();
    let describe = |level, what: String, examples: Vec<String>| {
        let example = examples.first()?;
        Some((
            level,
            format!("{} of {total} ztunnels {what} ({example})", examples.len()),
        ))
    };
    let mut results = Vec::from_iter([
        describe(Level::Failure, format!("cannot reach {remote}; check the routes and firewalls between the nodes and its port 15008"), cut_off),
        describe(Level::Warning, format!("reach only some addresses of {remote}"), impaired),
        describe(Level::Warning, "did not test the path".to_owned(), silent),
    ].into_iter().flatten());
    if reaching > 0 {
        results.push((
            Level::Ok,
            format!("{reaching} of {total} ztunnels reach {remote}"),
        ));
    } else if results.is_empty() {
        results.push((
            Level::Ok,
            format!("{UNTESTED}, because {remote} has no endpoint in the mesh that they know"),
        ));
    }
    results
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::json::typed;

    fn levels(nodes: &[Value]) -> Vec<Level> {
        let results = nodes.iter().map(|attempts| QueryResult {
            target: "ztunnel".to_owned(),
            result: Ok(typed(json!({"clusters": {"west": attempts}}))),
        });
        let findings = check(Some(&Ok(results.collect())), "west");
        findings.into_iter().map(|(level, _)| level).collect()
    }

    #[test]
    fn one_node_that_reaches_no_address_is_a_failure() {
        let (open, cut) = (
            json!({"address": "a"}),
            json!({"address": "b", "error": "timed out"}),
        );
        assert_eq!(levels(&[json!([open])]), [Level::Ok]);
        assert_eq!(levels(&[json!([open, cut])]), [Level::Warning]);
        assert_eq!(
            levels(&[json!([open]), json!([cut, cut])]),
            [Level::Failure, Level::Ok]
        );
    }
}
