// SPDX-License-Identifier: Apache-2.0
//! Where modules come from, what the status says if that fails, and replacing a module.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use serde_json::json;

use crate::wasm::client::Message;
use crate::wasm::fixture::{Target, WAYPOINT, fixture, marked_by, wait_for_loaded};
use crate::wasm::modules::{minimal, sha256};
use crate::wasm::registry::{self, PASSWORD, pull_secret};
use crate::wasm::server::HOLD;

fn file_url(name: &str) -> String {
    format!("http://{}/files/{name}", fixture().registry_address)
}

#[test]
fn a_download_must_have_the_given_digest() -> Result<()> {
    let (target, get) = (Target::service("download"), Message::default());
    let url = file_url("download");
    target.plugin("download", json!({"url": url, "sha256": sha256(b"other")}));
    wait_for_loaded("download", "False", &sha256(b"other"))?;
    target.wait_for(&get, "500 ")?;
    target.expect(&get, "500 ")?;

    target.plugin(
        "download",
        json!({"url": url, "sha256": sha256(&minimal("download"))}),
    );
    wait_for_loaded("download", "True", "")?;
    target.wait_for(&get, &marked_by("download"))
}

#[test]
fn an_image_is_pulled_with_the_pull_secret() -> Result<()> {
    let (lab, address) = (fixture().lab, &fixture().registry_address);
    let (target, get) = (Target::service("image"), Message::default());
    let url = format!("oci://{address}/image:v1");
    let digest = sha256(&registry::manifest("image"));
    target.plugin(
        "image",
        json!({"url": url, "sha256": digest, "imagePullSecret": "pull"}),
    );
    wait_for_loaded("image", "False", "plugins/pull")?;
    lab.apply(&pull_secret("pull", address, "wrong"))?;
    wait_for_loaded("image", "False", "401")?;
    target.wait_for(&get, "500 ")?;

    lab.apply(&pull_secret("pull", address, PASSWORD))?;
    wait_for_loaded("image", "True", "")?;
    target.wait_for(&get, &marked_by("image"))?;

    // The cached image is not given to a plugin without the credentials.
    let other = Target::service("image-without-secret");
    other.plugin("anonymous", json!({"url": url, "sha256": digest}));
    wait_for_loaded("anonymous", "False", "401")?;

    let dump = lab.traffic(&WAYPOINT.pod(), &["get", "127.0.0.1:15000", "/config_dump"])?;
    let dump = dump.response.unwrap_or_default();
    ensure!(dump.contains(&url), "{dump}");
    for text in [dump, lab.log(&WAYPOINT.pod())?, lab.log("istiod-lite")?] {
        ensure!(!text.contains(PASSWORD), "{text}");
    }
    Ok(())
}

#[test]
fn replacing_a_module_fails_no_request() -> Result<()> {
    let (target, get) = (Target::service("replaced"), Message::default());
    target.plugin("replaced", json!({}));
    target.wait_for(&get, "200 [x-plugins: replaced;")?;
    let meet_server = || fixture().client.run(HOLD.wait());
    let replace = || {
        meet_server();
        for version in ["v2", "v3", "v4"] {
            target.plugin("replaced", json!({"url": file_url(version)}));
            target.wait_for(&get, &marked_by(version))?;
        }
        // A version that fails to load leaves the last one running.
        target.plugin("replaced", json!({"url": file_url("no/such/file")}));
        wait_for_loaded("replaced", "False", "404")?;
        target.expect(&get, &marked_by("v4"))
    };
    let is_done = AtomicBool::new(false);
    let load = || {
        while !is_done.load(Ordering::Relaxed) {
            target.check(&get, "200 [x-plugins: ")?;
        }
        anyhow::Ok(())
    };
    let held = Message {
        path: Some("/hold".into()),
        ..Message::default()
    };
    std::thread::scope(|scope| {
        let clients = [(); 2].map(|()| scope.spawn(load));
        // This request outlasts all replacements, and ends on the first version.
        let held = scope.spawn(|| target.check(&held, "200 [x-plugins: replaced;"));
        let replaced = scope.spawn(replace).join();
        is_done.store(true, Ordering::Relaxed);
        replaced.unwrap()?;
        meet_server();
        clients
            .into_iter()
            .chain([held])
            .try_for_each(|thread| thread.join().unwrap())
    })
}
