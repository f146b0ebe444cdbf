// SPDX-License-Identifier: Apache-2.0
// Recent denials, each with the rule that decided it. Repetitions are one row.

import { poll } from "./client.js";
import { html, update } from "./dom.js";
import { dateTime, qualified } from "./format.js";
import { link } from "./location.js";
import { empty, heading, section, status } from "./page.js";
import { table } from "./table.js";
import { workloadLink } from "./traffic.js";

/** @import {Denial, DenialPeer} from "./api.d.ts" */

/** @type {import("./app.js").View} */
export function denialsPage(main, signal) {
  poll({ name: "denials", intervalMs: 3000, signal }, (state) => {
    const denials = state.data?.denials;
    update(
      main,
      heading("Denials", "The most recent connections and requests that the proxies denied."),
      status(state, "the denials"),
      denials && (denials.length > 0 ? section("Recent denials", denialTable(denials)) : empty("No recent denials", "Denied connections and requests appear here within seconds.")),
    );
  });
}

/**
 * An address without its port.
 * @param {string} address
 */
function host(address) {
  return /^\[(.*)\]:\d+$/.exec(address)?.[1] ?? /^([^:]*):\d+$/.exec(address)?.[1] ?? address;
}

/** @param {Denial[]} denials Newest first. */
function denialTable(denials) {
  /** @type {Map<string, Denial & {key: string, times: number}>} */
  const groups = new Map();
  for (const denial of denials) {
    const key = JSON.stringify([host(denial.source.address), denial.destination.address, denial.call, denial.proxy.name, denial.reason]);
    const group = groups.get(key) ?? { ...denial, key, times: 0 };
    group.times += 1;
    groups.set(key, group);
  }
  // By minute, so that rows which keep recurring do not swap places at each refresh.
  const age = (/** @type {Denial} */ denial) => Math.floor(((denials[0]?.unixMilliseconds ?? 0) - denial.unixMilliseconds) / 60_000);
  const rows = [...groups.values()].sort((a, b) => age(a) - age(b) || a.key.localeCompare(b.key));
  return table("Recent denials", rows, (row) => row.key, [
    { title: "Last seen", value: (row) => row.unixMilliseconds, cell: (row) => dateTime(row.unixMilliseconds) },
    { title: "Count", numeric: true, cell: (row) => String(row.times) },
    { title: "Source", cell: ({ source }) => [peer(source), html("small", {}, source.identity ?? "no identity")] },
    { title: "Destination", cell: ({ destination }) => [peer(destination), html("small", {}, destination.address)] },
    { title: "Call", cell: ({ call }) => [call.method && html("code", {}, `${call.method} ${call.path}`), !!call.port && html(call.method ? "small" : "span", { class: "nowrap" }, `${call.protocol ?? "tcp"}, port ${call.port}`)] },
    { title: "Deciding rule", cell: decision },
    { title: "Proxy", cell: ({ proxy }) => [proxy.kind, html("small", {}, proxy.name)] },
    { title: "Action", cell: explainLink },
  ]);
}

/** @param {DenialPeer} peer */
function peer({ namespace, name, kind, address }) {
  if (!namespace || !name) return host(address);
  return kind === "service" || kind === "external" ? qualified({ namespace, name }) : workloadLink({ namespace, name });
}

/** @param {Denial} denial */
function decision({ policy, rule, allowPolicies, description }) {
  if (policy) return [html("strong", {}, rule === null ? policy : `${policy}, rule ${rule}`), html("small", {}, description)];
  if (allowPolicies) return [html("strong", {}, "No ALLOW rule matched"), html("small", {}, allowPolicies.join(", ") || description)];
  return description;
}

/** @param {Denial} denial */
function explainLink({ source, destination, proxy, call }) {
  const isIngress = proxy.kind === "gateway";
  const name = host((isIngress && call.host) || destination.address);
  const target = call.port ? `${name.includes(":") ? `[${name}]` : name}:${call.port}/${call.protocol ?? "tcp"}` : destination.address;
  const href = link("explain", { source: host(source.address), destination: target, method: call.method, path: call.path, host: call.host, gateway: isIngress ? proxy.gateway : null });
  return html("a", { href, "aria-label": `Explain ${qualified(source) || source.address} to ${qualified(destination) || destination.address}` }, "Explain");
}
