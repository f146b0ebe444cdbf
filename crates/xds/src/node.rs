// SPDX-License-Identifier: Apache-2.0
//! The xDS `Node` that identifies a proxy to the control plane.

use std::collections::BTreeMap;

use prost_types::{Struct, Value};
use proto::ads;
use proto::json::to_value;
use serde_json::Value as Json;

/// Builds a proxy's node. The ID has Istio's format, `kind~address~pod.namespace~namespace.svc.cluster.local`. The
/// metadata is `fixed`, overridden by `configured`.
pub fn node<'c>(
    kind: &str,
    (address, pod, namespace): (&str, &str, &str),
    fixed: impl IntoIterator<Item = (&'static str, Json)>,
    configured: impl IntoIterator<Item = (&'c String, &'c Json)>,
) -> ads::Node {
    let mut fields: BTreeMap<String, Value> = fixed
        .into_iter()
        .map(|(key, json)| (key.to_owned(), to_value(&json)))
        .collect();
    for (key, json) in configured {
        fields.insert(key.clone(), to_value(json));
    }
    ads::Node {
        // The suffix is literal, regardless of the cluster domain.
        id: format!("{kind}~{address}~{pod}.{namespace}~{namespace}.svc.cluster.local"),
        metadata: Some(Struct { fields }),
        ..ads::Node::default()
    }
}

#[cfg(test)]
mod tests {
    use prost_types::value::Kind;

    use super::*;

    #[test]
    fn configured_metadata_wins_and_keeps_its_types() {
        let configured = BTreeMap::from([
            ("NAME".to_owned(), Json::from("other")),
            ("X".to_owned(), serde_json::json!({"a": [1, true, null]})),
        ]);
        let fixed = [("NAME", Json::from("p")), ("NODE_NAME", Json::from("n1"))];
        let node = node("ztunnel", ("1.1.1.1", "p", "ns"), fixed, &configured);
        assert_eq!(node.id, "ztunnel~1.1.1.1~p.ns~ns.svc.cluster.local");
        let fields = node.metadata.expect("has metadata").fields;
        let text = |text: &str| Some(Kind::StringValue(text.into()));
        assert_eq!(fields["NAME"].kind, text("other"));
        assert_eq!(fields["NODE_NAME"].kind, text("n1"));
        let Some(Kind::StructValue(x)) = &fields["X"].kind else {
            panic!("expected a struct")
        };
        let Some(Kind::ListValue(a)) = &x.fields["a"].kind else {
            panic!("expected a list")
        };
        assert_eq!(a.values[0].kind, Some(Kind::NumberValue(1.0)));
        assert_eq!(a.values[1].kind, Some(Kind::BoolValue(true)));
        assert_eq!(a.values[2].kind, Some(Kind::NullValue(0)));
    }
}
