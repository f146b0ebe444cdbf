// SPDX-License-Identifier: Apache-2.0
//! Generates `docs/reference/metrics.md`.
//!
//! Names and HELP texts come from the source, because many metrics appear only after a failure. `metrics.yaml` adds
//! types, labels and notes. It must list exactly the names in the source, and agree with what the guides' lab exposes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::Lab;
use e2e::handle::metrics::Metrics;
use serde::Deserialize;

use crate::manual::{REPOSITORY, page};

const CATALOG: &str = "e2e/tests/manual/metrics.yaml";
const PREFIXES: &str = "cilium_ citadel_ culvert_ istio_ istiod_ pilot_ process_ redirect_ remote_cluster_ tokio_ workload_manager_";

#[derive(Deserialize)]
struct Catalog {
    not_metrics: Vec<String>,
    sections: Vec<Section>,
}

#[derive(Deserialize)]
struct Section {
    title: String,
    programs: Vec<String>,
    /// Lists of labels that several metrics have, by the name that stands for them.
    #[serde(default)]
    label_sets: BTreeMap<String, String>,
    /// The type, the labels and a note.
    metrics: BTreeMap<String, (String, String, String)>,
}

fn catalog() -> Catalog {
    serde_saphyr::from_str(include_str!("metrics.yaml")).unwrap()
}

#[test]
fn the_metrics_reference_is_current() -> Result<()> {
    let catalog = catalog();
    let mut declared = Declarations::new();
    scan(Path::new(REPOSITORY), "", &mut declared)?;
    let listed = catalog.sections.iter().flat_map(|s| s.metrics.keys());
    let listed: BTreeSet<_> = listed.chain(&catalog.not_metrics).collect();
    let names: BTreeSet<_> = declared.keys().collect();
    let missing: Vec<_> = names.difference(&listed).collect();
    ensure!(missing.is_empty(), "describe {missing:?} in {CATALOG}");
    let stale: Vec<_> = listed.difference(&names).collect();
    ensure!(stale.is_empty(), "remove {stale:?} from {CATALOG}");

    let code = |words: &str| -> String {
        let words = words.split_whitespace().map(|word| format!("`{word}`"));
        words.collect::<Vec<_>>().join(", ")
    };
    let mut lines = Vec::new();
    for section in &catalog.sections {
        lines.push(format!("\n## {}\n", section.title));
        for (name, labels) in &section.label_sets {
            lines.push(format!("`{name}` stands for {}.\n", code(labels)));
        }
        lines.push("| metric | type | labels | HELP text | notes |\n|---|---|---|---|---|".into());
        for (name, (kind, labels, note)) in &section.metrics {
            // Two programs may describe one name differently.
            let texts = &declared[name];
            let own = section
                .programs
                .iter()
                .find_map(|program| texts.get(program));
            let help = own.or(texts.get("crates")).map_or("", String::as_str);
            ensure!(
                help.len() + note.len() > 0,
                "{name} needs a HELP text, or a note in {CATALOG}"
            );
            lines.push(format!(
                "| `{name}` | {kind} | {} | {help} | {note} |",
                code(labels)
            ));
        }
    }
    page::check_generated("reference/metrics.md", &(lines.join("\n") + "\n\n"))
}

/// Requires the catalog to have the type and every label of each metric that the lab's programs expose now.
pub(crate) fn check_scrapes(lab: &Lab) -> Result<()> {
    let catalog = catalog();
    for (program, location, port) in [
        ("ztunnel", "node-a", 15020),
        ("redirect", "node-a", 15014),
        ("istiod-lite", "istiod-lite", 15014),
        ("waypoint", "shop/deploy/waypoint", 15020),
    ] {
        let url = format!("localhost:{port}/metrics");
        let scrape = lab.run(&["exec", location, "--", "curl", "-sf", &url])?;
        // Not every page has a waypoint.
        ensure!(
            scrape.code == Some(0) || program == "waypoint",
            "{program}: {}",
            scrape.stderr
        );
        for family in scrape.stdout.split("# TYPE ").skip(1) {
            check_family(&catalog, program, family)
                .context(format!("update {CATALOG} for {program}"))?;
        }
    }
    Ok(())
}

/// `text` is `NAME TYPE`, and the samples on the following lines.
fn check_family(catalog: &Catalog, program: &str, text: &str) -> Result<()> {
    let (head, samples) = text.split_once('\n').context("no samples")?;
    let (name, kind) = head.split_once(' ').context("no type")?;
    let sections = catalog.sections.iter();
    let entry = sections
        .filter(|s| s.programs.iter().any(|p| p == program))
        .find_map(|section| {
            // OpenMetrics names a counter's family without `_total`.
            let base = name.trim_end_matches("_total");
            let entry = section
                .metrics
                .get(base)
                .or(section.metrics.get(&format!("{base}_total")))?;
            Some((section, entry))
        });
    let (section, (listed_kind, labels, _)) = entry.context(format!("{name} is missing"))?;
    ensure!(listed_kind == kind, "{name} is a {kind}");
    let labels = labels
        .split(' ')
        .map(|label| section.label_sets.get(label).map_or(label, String::as_str));
    let labels: Vec<_> = labels
        .flat_map(str::split_whitespace)
        .chain(["le"])
        .collect();
    for sample in Metrics::parse(samples).samples() {
        for label in sample.labels.keys() {
            ensure!(
                labels.contains(&label.as_str()),
                "{name} has the label {label}"
            );
        }
    }
    Ok(())
}

/// The HELP texts of each metric, by the top-level directory that declares them.
type Declarations = BTreeMap<String, BTreeMap<String, String>>;

/// Finds string literals with a metric's prefix in the product's code.
fn scan(directory: &Path, top: &str, declared: &mut Declarations) -> Result<()> {
    // `ambient` reads metrics and exports none.
    const SKIPPED: [&str; 7] = [
        "ambient", "benches", "e2e", "examples", "fuzz", "target", "tests",
    ];
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let stem = path.file_stem().unwrap().to_string_lossy();
        if stem.starts_with('.') || SKIPPED.contains(&&*stem) {
            continue;
        }
        if path.is_dir() {
            scan(&path, if top.is_empty() { &stem } else { top }, declared)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path)?;
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            for name in code.split('"').filter(|text| is_metric_name(text)) {
                let help = help_text(code, name).map(|help| (top.to_owned(), help.to_owned()));
                declared.entry(name.to_owned()).or_default().extend(help);
            }
        }
    }
    Ok(())
}

fn is_metric_name(text: &str) -> bool {
    PREFIXES.split(' ').any(|prefix| text.starts_with(prefix))
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// The sentence in `"NAME", "SENTENCE"`, or in `CONSTANT, "SENTENCE"` if a constant holds the name.
fn help_text<'a>(code: &'a str, name: &str) -> Option<&'a str> {
    let literal = format!("\"{name}\"");
    let constant = code.split_once(&format!(": &str = {literal}"));
    let constant = constant.and_then(|(before, _)| before.rsplit(' ').next());
    let key = constant.unwrap_or(&literal);
    code.match_indices(key).find_map(|(at, _)| {
        let is_whole = code[..at].ends_with([' ', '(']);
        let rest = code[at + key.len()..].strip_prefix(',')?.trim_start();
        let (text, _) = rest.strip_prefix('"')?.split_once('"')?;
        (is_whole && text.contains(' ')).then_some(text)
    })
}
