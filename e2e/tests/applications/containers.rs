// SPDX-License-Identifier: Apache-2.0
//! Container execution in the lab: host commands with their environment and mounts, stand-ins, and init containers.

use std::path::Path;

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::state::Phase;

use super::{get_until, lab, responses_from};

const COMMAND: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: command, namespace: outside, labels: {tier: gold}}
spec:
  nodeName: node-a
  restartPolicy: Never
  volumes:
  - {name: settings, configMap: {name: command, defaultMode: 493}}
  - {name: secret, secret: {secretName: command, items: [{key: password, path: deep/word}]}}
  - {name: scratch, emptyDir: {}}
  initContainers:
  - {name: foreign, image: example/migrations}
  - name: first
    image: busybox
    command: [sh, -c, echo prepared > /culvert-scratch/file]
    volumeMounts: [{name: scratch, mountPath: /culvert-scratch}]
  containers:
  - name: main
    image: example/main
    command: [/etc/culvert-settings/run]
    args: [$(TIER)]
    workingDir: /culvert-scratch
    envFrom: [{prefix: MAP_, configMapRef: {name: command}}]
    env:
    - {name: TIER, valueFrom: {fieldRef: {fieldPath: "metadata.labels['tier']"}}}
    - {name: PASSWORD, valueFrom: {secretKeyRef: {name: command, key: password}}}
    - {name: ABSENT, valueFrom: {configMapKeyRef: {name: absent, key: a, optional: true}}}
    volumeMounts:
    - {name: settings, mountPath: /etc/culvert-settings}
    - {name: settings, mountPath: /etc/culvert-colour, subPath: colour}
    - {name: secret, mountPath: /var/run/culvert-secret}
    - {name: scratch, mountPath: /culvert-scratch}
"#;

const SOURCES: &str = r#"
apiVersion: v1
kind: Secret
metadata: {name: command, namespace: outside}
stringData: {password: sesame}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: command, namespace: outside}
data:
  colour: blue
  run: |
    #!/bin/sh
    echo $1 $MAP_colour $PASSWORD ${ABSENT-unset} $(uname -n) $(pwd) $(cat file)
    echo $(cat /etc/culvert-colour) $(cat /var/run/culvert-secret/deep/word)
    for folder in /tmp /etc/culvert-settings /usr /var/tmp; do
      if touch $folder/culvert-written 2>/dev/null; then echo $folder is writable; fi
    done
    until [ -e done ]; do sleep 0.1; done
"#;

#[test]
fn a_command_runs_from_the_host_with_its_environment_and_mounts() -> Result<()> {
    let (lab, pod) = (lab(), "outside/command");
    let wait_for_phase = |phase, message: &str| {
        eventually(&format!("{phase:?}"), HANG_TIMEOUT, || {
            let record = lab.pod(pod)?;
            let has_message = record
                .message
                .as_deref()
                .unwrap_or_default()
                .contains(message);
            ensure!(record.phase == phase && has_message, "{record:?}");
            Ok(())
        })
    };
    lab.apply(COMMAND)?;
    wait_for_phase(Phase::Pending, "there is no ConfigMap outside/command")?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let problems = runtime.block_on(e2e::handle::status::gather(lab))?.problems;
    let is_listed =
        |problem: &String| problem.starts_with("Pod outside/") && problem.contains("no ConfigMap");
    assert!(problems.iter().any(is_listed), "{problems:?}");
    lab.apply(SOURCES)?;
    wait_for_phase(Phase::Running, "")?;
    let script = "cat /culvert-scratch/file && touch /culvert-scratch/done";
    assert_eq!(
        lab.run_ok(&["exec", pod, "--", "sh", "-c", script])?,
        "prepared\n"
    );

    wait_for_phase(Phase::Succeeded, "")?;
    let expected =
        "gold blue sesame unset command /culvert-scratch prepared\nblue sesame\n/tmp is writable\n";
    assert_eq!(lab.log(pod)?, expected);
    lab.wait_for_log("outside_command_foreign", &["init container is skipped"])?;
    for path in [
        "/culvert-scratch",
        "/etc/culvert-settings",
        "/var/run/culvert-secret",
        "/tmp/culvert-written",
    ] {
        ensure!(!Path::new(path).exists(), "{path} exists on the host");
    }
    Ok(())
}

const FOREIGN: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: foreign, namespace: outside, labels: {app: foreign}}
spec:
  nodeName: node-b
  containers:
  - name: image
    image: example/server
    readinessProbe: {httpGet: {path: /health, port: 1234}}
  - {name: command, image: example/a, command: [/culvert-absent], ports: [{containerPort: 81}]}
  - {name: shell, image: example/b, command: [sh, -c, culvert-absent], ports: [{containerPort: 82}]}
"#;

const SERVICE: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: foreign, namespace: outside}
spec: {selector: {app: foreign}, ports: [{port: 80, targetPort: 83}]}
"#;

#[test]
fn a_stand_in_serves_the_declared_ports_and_those_of_a_later_service() -> Result<()> {
    let (lab, pod) = (lab(), "outside/foreign");
    lab.apply(FOREIGN)?;
    lab.wait_ready(pod)?;
    lab.apply(SERVICE)?;
    for port in [81, 82, 83] {
        let target = lab.v4(pod, port)?.to_string();
        get_until("shop/client", &[&target], |report| {
            responses_from(report, pod) == 1
        })?;
    }
    eventually(
        "all three containers are marked as stand-ins",
        HANG_TIMEOUT,
        || {
            let object = lab.run_ok(&[
                "kubectl",
                "get",
                "--raw",
                "/api/v1/namespaces/outside/pods/foreign",
            ])?;
            ensure!(object.matches("culvert/stand-in").count() == 3, "{object}");
            Ok(())
        },
    )
}
