// SPDX-License-Identifier: Apache-2.0
//! The real psql and nginx go on to their next server if SYNs are held, as they do without the mesh.

use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Stdio};

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};

use super::fixture::{Host, Mode, lab};

/// A server in a pod. It ends with the lab.
fn start(pod: &str, command: &[&str]) -> Child {
    let mut exec = lab().command(&[&["exec", pod, "--"], command].concat());
    exec.stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

fn stop(mut server: Child) {
    server.kill().unwrap();
    server.wait().unwrap();
}

/// Without held SYNs, the clients see a connection that is then reset.
fn fails_over(mode: Mode) -> bool {
    mode != Mode::Meshed
}

#[test]
#[ignore = "needs PostgreSQL's initdb, postgres and psql on the PATH"]
fn psql_uses_its_second_host() {
    for mode in Mode::ALL {
        let directory = tempfile::tempdir().unwrap();
        std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o777)).unwrap();
        let data = format!("{}/data", directory.path().display());
        // PostgreSQL refuses to run as root.
        let script = "cd / && initdb --no-sync -A trust -U postgres -D $0 && echo host all all all trust >>$0/pg_hba.conf && exec postgres -D $0 -h '*' -k ''";
        let server = start(
            &mode.pod("far"),
            &[
                "setpriv",
                "--reuid=65534",
                "--regid=65534",
                "--clear-groups",
                "sh",
                "-c",
                script,
                &data,
            ],
        );

        let [dead, live] = ["near", "far"].map(|name| lab().v4(&mode.pod(name), 0).unwrap().ip());
        let query = |hosts: String| {
            let target = format!("host={hosts} user=postgres sslmode=disable connect_timeout=30");
            lab().run_ok(&[
                "exec",
                &mode.pod("client"),
                "--",
                "psql",
                &target,
                "-Atc",
                "select 42",
            ])
        };
        eventually("PostgreSQL answers", HANG_TIMEOUT, || {
            query(live.to_string())
        })
        .unwrap();

        let check = || {
            let result = query(format!("{dead},{live}"));
            let has_answer = result.as_ref().is_ok_and(|rows| rows == "42\n");
            ensure!(has_answer == fails_over(mode), "{mode:?}: {result:?}");
            Ok(())
        };
        if fails_over(mode) {
            check().unwrap();
        } else {
            // On a busy machine the reset may arrive before psql has seen its connection open, and it then goes on too.
            eventually("psql fails", HANG_TIMEOUT, check).unwrap();
        }
        stop(server);
    }
}

#[test]
#[ignore = "needs nginx on the PATH"]
fn nginx_sends_a_post_to_its_next_upstream() {
    for mode in Mode::ALL {
        let directory = tempfile::tempdir().unwrap();
        let dead = lab().v4(&mode.pod("far"), 7600).unwrap();
        let live = lab().v4(&mode.pod("far"), 8080).unwrap();
        let path = directory.path().display();
        let config = format!(
            "daemon off; master_process off; pid {path}/pid; error_log stderr; events {{}}
             http {{
               access_log off;
               upstream app {{ server {dead} max_fails=0; server {live}; }}
               server {{ listen 7601; location / {{ proxy_pass http://app; }} }}
             }}"
        );
        std::fs::write(format!("{path}/nginx.conf"), config).unwrap();
        let proxy = mode.pod("near");
        let server = start(&proxy, &["nginx", "-c", &format!("{path}/nginx.conf")]);
        eventually("nginx listens", HANG_TIMEOUT, || {
            ensure!(
                Host::of(lab(), &proxy)
                    .try_connect(([127, 0, 0, 1], 7601).into())
                    .is_ok(),
                "not yet"
            );
            Ok(())
        })
        .unwrap();

        let post = [
            "exec",
            &proxy,
            "--",
            "curl",
            "-s",
            "--noproxy",
            "*",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            "-d",
            "x",
            "127.0.0.1:7601",
        ];
        let statuses = [(); 6].map(|()| lab().run_ok(&post).unwrap());
        // Whether nginx has sent the request before the reset arrives is a race, so `meshed` may pass too.
        assert!(
            !fails_over(mode) || statuses.iter().all(|status| status == "200"),
            "{mode:?}: {statuses:?}"
        );
        stop(server);
    }
}
