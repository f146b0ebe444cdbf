// SPDX-License-Identifier: Apache-2.0
//! Plugins that do not start, trap, loop or exhaust their memory, under each `failStrategy`.

use anyhow::{Result, ensure};
use serde_json::json;

use crate::wasm::client::Message;
use crate::wasm::fixture::{Target, WAYPOINT, fixture, wait_for_loaded};

const WITHOUT_PLUGIN: &str = "200 [x-server: 1]";

#[test]
fn a_plugin_that_does_not_start_follows_its_fail_strategy() -> Result<()> {
    let (target, get) = (Target::service("refuses"), Message::default());
    for (strategy, expected) in [
        ("FAIL_CLOSE", "500 "),
        ("FAIL_OPEN", WITHOUT_PLUGIN),
        ("FAIL_RELOAD", "500 "),
    ] {
        let spec = json!({"failStrategy": strategy, "pluginConfig": {"mode": "refuse"}});
        target.plugin("refuses", spec);
        wait_for_loaded("refuses", "False", "configur")?;
        target.wait_for(&get, expected)?;
        target.expect(&get, expected)?;
    }
    Ok(())
}

#[test]
fn a_trap_follows_the_fail_strategy_and_the_plugin_recovers() -> Result<()> {
    for (name, strategy, expected) in [
        ("close", "FAIL_CLOSE", "503"),
        ("open", "FAIL_OPEN", "200 [x-se"),
        ("reload", "FAIL_RELOAD", "503"),
    ] {
        let target = Target::service(name);
        target.plugin(name, json!({"failStrategy": strategy}));
        let works = || target.wait_for(&Message::default(), &format!("200 [x-plugins: {name};"));
        works()?;
        target.check(&Message::action("trap"), expected)?;
        works()?;
    }
    fixture()
        .lab
        .wait_for_log(&WAYPOINT.pod(), &["PLUGIN_ERROR", "plugins/close"])
}

#[test]
fn an_endless_loop_or_exhausted_memory_fails_no_other_service_of_the_worker() -> Result<()> {
    let get = Message::default();
    let [faulty, neighbour] = ["faulty", "neighbour"].map(|name| {
        let target = Target::service(name);
        target.plugin(name, json!({}));
        target
    });
    neighbour.wait_for(&get, "200 [x-plugins: neighbour;")?;
    let waypoint = fixture().lab.process(&WAYPOINT.pod())?;
    for action in ["loop", "grow"] {
        faulty.wait_for(&get, "200 [x-plugins: faulty;")?;
        std::thread::scope(|scope| {
            let request = scope.spawn(|| faulty.check(&Message::action(action), "503"));
            loop {
                let is_last = request.is_finished();
                neighbour.check(&get, "200 [x-plugins: neighbour;")?;
                if is_last {
                    return request.join().unwrap();
                }
            }
        })?;
    }
    ensure!(waypoint.is_running());
    faulty.wait_for(&get, "200 [x-plugins: faulty;")
}
