// SPDX-License-Identifier: Apache-2.0
// The lab of the browser test, its application and traffic, and the `ambient dashboard` process.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";

const NAME = `dashboard-${process.pid}`;
const E2E = `${process.env["E2E_BIN_DIR"]}/e2e`;
const AMBIENT = `${process.env["E2E_BIN_DIR"]}/ambient`;

/**
 * Starts a program and waits until its output matches.
 * @param {string} program
 * @param {string[]} args
 * @param {RegExp} ready
 */
async function start(program, args, ready) {
  const child = spawn(program, args, { stdio: ["ignore", "pipe", "pipe"] });
  const exited = once(child, "exit");
  process.on("exit", () => child.kill());
  let output = "";
  /** @type {string} */
  const found = await new Promise((resolve, reject) => {
    for (const stream of [child.stdout, child.stderr]) {
      stream.on("data", (text) => {
        const match = ready.exec((output += text));
        if (match) resolve(match[0]);
      });
    }
    child.on("close", () => reject(new Error(`${program} ${args.join(" ")} ended before it was ready:\n${output}`)));
  });
  return { child, exited, found };
}

/**
 * @param {string[]} args
 * @param {string} [input]
 */
export function e2e(args, input) {
  return execFileSync(E2E, ["--lab", NAME, ...args], { input, encoding: "utf8" });
}

/** Returns the function that stops the lab. */
export async function startLab() {
  const { exited } = await start(E2E, ["--lab", NAME, "up", "--no-tour"], /stays up/);
  return async () => {
    e2e(["down"]);
    await exited;
  };
}

export async function startDashboard() {
  const { child, exited, found } = await start(AMBIENT, ["dashboard", `--lab=${NAME}`, "--no-open", "--port", "0"], /http:\/\/127\.0\.0\.1:\d+\/\w+\//);
  return { address: found, stop: () => (child.kill(), exited) };
}

/** @param {object[]} objects */
function documents(objects) {
  return objects.map((object) => JSON.stringify(object)).join("\n---\n");
}

/** @type {(name: string, metadata: object) => object} */
const service = (name, metadata) => ({
  apiVersion: "v1",
  kind: "Service",
  metadata: { name, ...metadata },
  spec: { selector: { app: name }, ports: [{ name: "http", port: 80, targetPort: 8080 }] },
});

export function deployStore() {
  const objects = ["frontend", "catalog", "orders", "database"].flatMap((name) => [
    { apiVersion: "v1", kind: "ServiceAccount", metadata: { name } },
    service(name, { labels: name === "catalog" || name === "orders" ? { "istio.io/use-waypoint": "waypoint" } : {} }),
    {
      apiVersion: "apps/v1",
      kind: "Deployment",
      metadata: { name },
      spec: {
        selector: { matchLabels: { app: name } },
        template: { metadata: { labels: { app: name } }, spec: { serviceAccountName: name, containers: [{ name, image: "culvert/app" }] } },
      },
    },
  ]);
  e2e(["apply", "-n", "store", "-f", "-"], `${readFileSync(new URL("store.yaml", import.meta.url))}---\n${documents(objects)}`);
}

/** Adds 500 services with one WorkloadEntry each, in the namespaces team-0 to team-19. Nothing connects to their addresses. */
export function deployManyServices() {
  const objects = Array.from({ length: 500 }, (_, index) => {
    const [name, namespace] = [`service-${index}`, `team-${index % 20}`];
    const spec = { address: `10.88.${index >> 7}.${(index & 127) + 1}` };
    return [service(name, { namespace }), { apiVersion: "networking.istio.io/v1", kind: "WorkloadEntry", metadata: { name, namespace, labels: { app: name } }, spec }];
  });
  const labels = { "istio.io/dataplane-mode": "ambient" };
  const namespaces = Array.from({ length: 20 }, (_, index) => ({ apiVersion: "v1", kind: "Namespace", metadata: { name: `team-${index}`, labels } }));
  e2e(["apply", "-f", "-"], documents([...namespaces, ...objects.flat()]));
}

/**
 * Requests the URLs from a pod, again and again, until the returned function is called.
 * @param {string} pod
 * @param {string[]} urls
 */
export function sendTraffic(pod, urls) {
  const curl = `while curl --silent --noproxy '*' --max-time 5 "$@" >/dev/null; read -r -t 0.5; [ $? -gt 128 ]; do :; done`;
  const child = spawn(E2E, ["--lab", NAME, "exec", pod, "--", "bash", "-c", curl, "traffic", ...urls], { stdio: ["pipe", "ignore", "inherit"] });
  const exited = once(child, "exit");
  return () => (child.stdin.destroy(), exited);
}
