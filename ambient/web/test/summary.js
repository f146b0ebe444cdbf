// SPDX-License-Identifier: Apache-2.0
// The labels of edges. These tests need no browser.

import assert from "node:assert/strict";
import { test } from "node:test";

import { summarize } from "../traffic.js";

/** @import {GraphEdge} from "../api.d.ts" */

/** @type {(security: GraphEdge["security"], opened: number, failed: number) => GraphEdge} */
const edge = (security, opened, failed) => {
  const peer = { namespace: "shop", workload: "web", identity: null };
  const tcp = { open: 0, opened, failed, denied: 0, readBytes: 0, writeBytes: 0, readBytesPerSecond: 0, writeBytesPerSecond: 0 };
  return { path: [], source: peer, destination: peer, service: null, hops: [], hosts: [], mutualTls: security === "mutual_tls", security, active: opened > 0, requests: null, tcp };
};

test("an edge is not idle before the first window ends", () => {
  assert.equal(summarize([edge("mutual_tls", 0, 0)], 0).rate, "measuring…");
  assert.equal(summarize([edge("mutual_tls", 0, 0)], 3).rate, "idle");
});

test("rejected connections are errors, but not plaintext", () => {
  const { perSecond, plaintext, problems } = summarize([edge("mutual_tls", 33, 0), edge(null, 33, 33)], 33);
  assert.deepEqual([perSecond, plaintext, problems.length], [2, false, 1]);
  assert.match(problems[0]?.text ?? "", /^50(\.0+)?% errors$/);
});
