// SPDX-License-Identifier: Apache-2.0
//! Access log records of ztunnel and the waypoint, as JSON and as text: their messages and field names.

use serde_json::{Map, Value};

use crate::compatibility::golden::{Names, is_identifier};
use crate::compatibility::lab;

#[test]
fn access_logs_keep_their_field_names() {
    lab::check("access-log", |names| {
        lab::send_traffic()?;
        for (proxy, json, text) in [
            ("waypoint", "shop/json", "shop/text"),
            ("ztunnel", "ztunnel-a", "ztunnel-b"),
        ] {
            for line in lab::lab().log(json)?.lines() {
                add_json_record(names, proxy, line);
            }
            for line in lab::lab().log(text)?.lines() {
                add_text_record(names, proxy, line);
            }
        }
        Ok(())
    });
}

fn add_json_record(names: &mut Names, proxy: &str, line: &str) {
    let record: Map<String, Value> = serde_json::from_str(line).unwrap_or_default();
    let text = |key| record.get(key).and_then(Value::as_str).unwrap_or_default();
    if text("scope") == "access" {
        let subject = format!("{proxy} json {}", text("message"));
        names.extend(&subject, record.keys());
        names.add(&subject, &format!("direction={}", text("direction")));
    }
}

/// The columns are time, level, scope, message and `name=value ...`.
fn add_text_record(names: &mut Names, proxy: &str, line: &str) {
    if let [_, _, "access", message, fields] = line.split('\t').collect::<Vec<_>>()[..] {
        let unquoted = fields
            .split('"')
            .step_by(2)
            .flat_map(|part| part.split(' '));
        for (name, _) in unquoted.filter_map(|field| field.split_once('=')) {
            if is_identifier(&name.replace('.', "_")) {
                names.add(&format!("{proxy} text {message}"), name);
            }
        }
    }
}
