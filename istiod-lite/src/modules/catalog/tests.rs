// SPDX-License-Identifier: Apache-2.0
//! The catalog, with fetches that the test answers.

use std::time::SystemTime;

use super::*;

const BUDGET: usize = 10;

fn catalog() -> Catalog {
    Catalog::new(BUDGET, Arc::default(), Arc::default())
}

fn plugin(namespace: &str, name: &str, url: &str) -> wire::Plugin {
    wire::Plugin {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        url: url.to_owned(),
        ..wire::Plugin::default()
    }
}

fn private(name: &str) -> wire::Plugin {
    let credentials = wire::RegistryCredentials {
        password: "hush".to_owned(),
        ..Default::default()
    };
    wire::Plugin {
        credentials: Some(credentials),
        ..plugin("shop", name, "oci://r.test/m:v1")
    }
}

fn change(plugin: &wire::Plugin, content: Content) -> ResourceChange {
    let proxy = Some(NamespacedName::new("shop", "wp"));
    let key = ResourceKey::new(ResourceType::Plugin, proxy, &*plugin.name);
    ResourceChange { key, content }
}

/// Returns what a proxy that fetches for itself is sent.
fn apply(catalog: &mut Catalog, plugin: &wire::Plugin) -> Content {
    let mut changes = [change(
        plugin,
        Content::Present(plugin.encode_to_vec().into()),
    )];
    catalog.apply(&mut changes, Instant::now());
    let [change] = changes;
    change.content
}

fn due(catalog: &mut Catalog) -> Vec<Fetch> {
    catalog.take_due(Instant::now() + MAX_RETRY_DELAY)
}

/// Answers all fetches that are due. The module is its own digest.
fn answer(catalog: &mut Catalog, module: Result<&'static str, FetchError>) -> usize {
    let fetches = due(catalog);
    for fetch in &fetches {
        let result = module.clone().map(|text| {
            let (bytes, sha256) = (Bytes::from(text), text.to_owned());
            (Module { bytes, sha256 }, text.to_owned())
        });
        catalog.record(fetch, result, Instant::now());
    }
    fetches.len()
}

fn served(catalog: &mut Catalog) -> Vec<wire::Plugin> {
    let changes = catalog.take_changes();
    let bodies = changes.iter().filter_map(|change| change.content.body());
    bodies
        .map(|body| wire::Plugin::decode(&**body).unwrap())
        .collect()
}

fn stored(catalog: &Catalog) -> Vec<StoredInput> {
    let pins = catalog.pins().into_iter();
    let stored = pins.map(|(_, input, value)| StoredInput {
        input,
        read_at: SystemTime::now(),
        value,
    });
    stored.collect()
}

#[test]
fn credentials_are_not_served() {
    let mut catalog = catalog();
    apply(&mut catalog, &private("a"));
    apply(
        &mut catalog,
        &plugin("shop", "b", "https://u:hush@a.test/m?token=hush"),
    );
    answer(&mut catalog, Ok("one"));

    let served = served(&mut catalog);
    assert_eq!(served.len(), 2);
    for message in served {
        assert!(!String::from_utf8_lossy(&message.encode_to_vec()).contains("hush"));
        assert_eq!(message.served.unwrap().content_sha256, "one");
    }
}

#[test]
fn a_file_is_never_fetched() {
    let mut catalog = catalog();
    let file = plugin("shop", "a", "file:///etc/passwd");
    apply(&mut catalog, &file);
    assert!(due(&mut catalog).is_empty());
    assert_eq!(served(&mut catalog), [file]);
}

#[test]
fn only_plugins_of_one_namespace_without_a_secret_share_a_fetch() {
    let mut catalog = catalog();
    for (namespace, name) in [("shop", "a"), ("shop", "b"), ("acme", "c")] {
        apply(&mut catalog, &plugin(namespace, name, "oci://r.test/m:v1"));
    }
    apply(&mut catalog, &private("d"));
    assert_eq!(answer(&mut catalog, Ok("one")), 3);
}

#[test]
fn an_edit_fetches_again_only_with_the_policy_always() {
    for (url, fetches) in [("oci://r.test/m:v1", 0), ("oci://r.test/m:latest", 1)] {
        let mut catalog = catalog();
        let mut message = plugin("shop", "a", url);
        apply(&mut catalog, &message);
        answer(&mut catalog, Ok("one"));

        message.generation += 1;
        apply(&mut catalog, &message);
        assert_eq!(answer(&mut catalog, Ok("two")), fetches, "{url}");
        assert_eq!(catalog.held_bytes(), 3);
    }
}

#[test]
fn a_restart_without_the_secret_and_the_registry_changes_nothing_for_proxies() {
    let mut before = catalog();
    apply(&mut before, &private("a"));
    answer(&mut before, Ok("one"));

    let mut after = catalog();
    let unread = wire::Plugin {
        credentials: None,
        credentials_unknown: true,
        ..private("a")
    };
    assert_eq!(apply(&mut after, &unread), Content::Unknown);
    after.adopt(stored(&before).iter(), Instant::now());
    assert_eq!(served(&mut after), served(&mut before));
    assert!(due(&mut after).is_empty());

    apply(&mut after, &private("a"));
    after.take_changes();
    answer(&mut after, Err(FetchError::NotWasm));
    assert_eq!(served(&mut after), []);
    assert_eq!(after.unknown.report().len(), 1);
    assert_eq!(due(&mut after)[0].pinned.as_deref(), Some("one"));
}

#[test]
fn a_replica_takes_the_leaders_digest() {
    let [mut leader, mut follower] = [catalog(), catalog()];
    for (catalog, module) in [(&mut leader, "one"), (&mut follower, "two")] {
        apply(catalog, &private("a"));
        answer(catalog, Ok(module));
    }

    follower.adopt(stored(&leader).iter(), Instant::now());
    assert_eq!(served(&mut follower), served(&mut leader));
    assert!(follower.module("a", "two").is_err());
    answer(&mut follower, Ok("one"));
    assert_eq!(follower.module("a", "one").unwrap(), "one");
}

#[test]
fn a_deleted_pull_secret_ends_access_to_the_module() {
    let mut catalog = catalog();
    apply(&mut catalog, &private("a"));
    answer(&mut catalog, Ok("one"));

    let refused = wire::Plugin {
        credentials: None,
        credentials_error: "there is no Secret".to_owned(),
        ..private("a")
    };
    apply(&mut catalog, &refused);
    assert!(catalog.module("a", "one").is_err());
}

#[test]
fn a_namespace_over_its_budget_waits_for_room() {
    let mut catalog = catalog();
    let [first, second] =
        ["a", "b"].map(|name| plugin("acme", name, &format!("oci://r.test/{name}:v1")));
    for message in [&first, &second, &plugin("shop", "c", "oci://r.test/c:v1")] {
        apply(&mut catalog, message);
    }
    answer(&mut catalog, Ok("sixsix"));
    assert!(catalog.module("a", "sixsix").is_ok() && catalog.module("c", "sixsix").is_ok());
    let error = served(&mut catalog).remove(1).served.unwrap().error;
    assert!(error.contains("WASM_MAX_NAMESPACE_MODULE_BYTES"), "{error}");

    catalog.apply(&mut [change(&first, Content::Absent)], Instant::now());
    answer(&mut catalog, Ok("sixsix"));
    assert!(catalog.module("b", "sixsix").is_ok());
}

#[test]
fn silent_registries_delay_only_their_namespace() {
    let mut catalog = catalog();
    for number in 0..10 {
        let url = format!("oci://silent.test/m{number}:v1");
        apply(&mut catalog, &plugin("acme", &number.to_string(), &url));
    }
    assert_eq!(due(&mut catalog).len(), FETCHES_PER_NAMESPACE);
    assert_eq!(catalog.next_deadline(), None);

    apply(&mut catalog, &private("a"));
    assert_eq!(due(&mut catalog).len(), 1);
}

#[test]
fn the_cost_of_retries_does_not_grow_with_the_number_of_plugins() {
    const COST: Duration = Duration::from_millis(200);

    let mut catalog = catalog();
    for number in 0..64 {
        let (name, url) = (number.to_string(), format!("https://a.test/{number}"));
        apply(&mut catalog, &plugin("acme", &name, &url));
    }

    let end = Instant::now() + Duration::from_secs(600);
    let mut urls = Vec::new();
    while let Some(due) = catalog.next_deadline().filter(|due| *due < end) {
        for fetch in catalog.take_due(due) {
            catalog.record(&fetch, Err(FetchError::NotWasm), due + COST);
            urls.push(fetch.key);
        }
    }

    // At one retry in a minute for each plugin, there would be 640.
    let retries = &urls[64..];
    assert!(retries.len() <= 2 * 600 / 4, "{}", retries.len());
    assert_eq!(BTreeSet::from_iter(retries).len(), 64);
}
