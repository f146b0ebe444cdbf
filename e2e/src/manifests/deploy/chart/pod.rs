// SPDX-License-Identifier: Apache-2.0
//! The values that every pod template has: `podLabels`, `podAnnotations` and `affinity`.

const ANNOTATIONS: &str = "      annotations:\n";
const SPEC: &str = "    spec:\n";

/// `values` is the expression for the workload's values. A file without a pod template is unchanged.
pub(super) fn add_settings(base: &str, values: &str) -> String {
    let Some((before, (annotations, after))) = base
        .split_once(&format!("inject: \"false\"\n{ANNOTATIONS}"))
        .and_then(|(before, rest)| Some((before, rest.split_once(SPEC)?)))
    else {
        return base.to_owned();
    };

    let mut text = format!(
        "{before}inject: \"false\"\n{}{ANNOTATIONS}",
        entries("podLabels")
    );
    // The user's annotation replaces one with the same key.
    for line in annotations.lines() {
        let key = line.trim().split(':').next().unwrap_or_default();
        text += &[
            "        {{- if not (hasKey (WORKLOAD.podAnnotations | default dict) \"",
            key,
            "\") }}\n",
            line,
            "\n        {{- end }}\n",
        ]
        .concat();
    }
    text += &entries("podAnnotations");
    text += SPEC;
    text +=
        "      {{- with WORKLOAD.affinity }}\n      affinity: {{ toJson . }}\n      {{- end }}\n";
    text.replace("WORKLOAD", values) + after
}

fn entries(name: &str) -> String {
    [
        "        {{- range $key, $value := WORKLOAD.",
        name,
        " }}\n        {{ toJson $key }}: {{ toJson $value }}\n        {{- end }}\n",
    ]
    .concat()
}
