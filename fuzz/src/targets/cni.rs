// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the CNI plugin's environment and stdin (the first line is CNI_ARGS), its request to the agent, and the
//! agent's response.

use std::collections::BTreeMap;

use redirect::cni::fuzzing::{add, response, api_body};

pub(crate) fn run(data: &[u8]) {
    let Some((mode, data)) = data.split_first() else {
        return;
    };
    match mode {
        0 => api_body(data),
        1 => response(data),
        _ => {
            let newline = data.iter().position(|byte| *byte == b'\n');
            let (arguments, stdin) = data.split_at(newline.unwrap_or(0));
            let mut environment: BTreeMap<String, String> = [
                ("CNI_COMMAND", "ADD"),
                ("CNI_CONTAINERID", "c"),
                ("CNI_NETNS", "/run/netns/c"),
                ("CNI_IFNAME", "eth0"),
            ]
            .map(|(key, value)| (key.into(), value.into()))
            .into();
            environment.insert(
                "CNI_ARGS".into(),
                String::from_utf8_lossy(arguments).into_owned(),
            );
            add(&environment, stdin);
        }
    }
}
