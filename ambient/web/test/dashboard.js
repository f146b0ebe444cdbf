// SPDX-License-Identifier: Apache-2.0
// `ambient dashboard` in a browser, against a lab. The tests run in order, and each leaves its changes in the lab.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { isFocused, launch, newPage, pressUntil, refreshed, screenshot } from "./browser.js";
import { busyMesh } from "./busy-mesh.js";
import { deployManyServices, deployStore, e2e, sendTraffic, startDashboard, startLab } from "./lab.js";

/** @import {Page} from "playwright-core" */

const stopLab = await startLab();
const dashboard = await startDashboard();
const browser = await launch();
/** @type {(() => Promise<unknown>)[]} */
const traffic = [];
after(async () => {
  await Promise.all([browser.close(), dashboard.stop(), ...traffic.map((stop) => stop())]);
  await stopLab();
});

/**
 * A test with a page of its own. It fails on a console error that is not expected, and on a request to another origin.
 * @param {string} name
 * @param {(page: Page) => Promise<unknown>} body
 * @param {RegExp} [expectedErrors]
 */
function pageTest(name, body, expectedErrors) {
  test(name, async () => {
    const { page, errors } = await newPage(browser, dashboard.address);
    try {
      await body(page);
    } catch (error) {
      console.error(errors, await page.locator("body").ariaSnapshot());
      throw error;
    } finally {
      await page.close();
    }
    assert.deepEqual(errors.filter((error) => !expectedErrors?.test(error)), []);
  });
}

/** @type {(page: Page, name: string | RegExp) => import("playwright-core").Locator} */
const item = (page, name) => page.getByRole("group", { name: "Service graph" }).getByRole("button", { name, exact: true });
/** @type {(page: Page, table: string, text: string | RegExp) => Promise<void>} */
const row = (page, table, text) => page.getByRole("table", { name: table }).getByRole("row", { name: text }).first().waitFor();
/** @type {(page: Page, text: string | RegExp) => Promise<void>} */
const shows = (page, text) => page.getByText(text).filter({ visible: true }).first().waitFor();
/** @type {(page: Page) => Promise<(string | null)[]>} */
const positions = (page) => page.locator(".content, .content .node").evaluateAll((all) => all.map((element) => element.getAttribute("transform")));

/**
 * Waits until the graph has all the traffic of `store`, and no failures from its start.
 * @param {Page} page
 */
async function openStore(page) {
  await page.goto("./#/graph?namespace=store");
  for (const name of [
    /^store\/ingress-istio to store\/frontend, [\d.]+ req\/s$/,
    /^outside\/legacy to store\/frontend, [\d.]+ conn\/s, plaintext$/,
    /^store\/frontend to store\/waypoint, [\d.]+ req\/s, [\d.]+% errors, [\d.]+% denied$/,
    /^store\/waypoint to store\/catalog, [\d.]+ req\/s, [\d.]+% errors$/,
    /^store\/waypoint to store\/orders, [\d.]+ req\/s, [\d.]+% denied$/,
    /^store\/orders to host.lab.example, /,
    /^store\/orders to store\/database, [\d.]+ conn\/s$/,
    /^store\/catalog to store\/database, [\d.]+ conn\/s$/,
  ]) {
    await item(page, name).waitFor({ state: "attached" });
  }
}

pageTest("a mesh without traffic has empty states", async (page) => {
  await page.goto("./");
  await shows(page, "No recent traffic");
  await screenshot(page, "empty");
  await page.getByRole("link", { name: "Show idle services and workloads" }).click();
  await item(page, "service shop/web").waitFor();
  await page.getByLabel("Search").fill("no-such-name");
  await shows(page, "Nothing matches the filters");
  await page.getByRole("link", { name: "Denials" }).click();
  await shows(page, "No recent denials");
  await page.goto("./#/workload?namespace=shop&name=client");
  await shows(page, "No callers were seen");
  await shows(page, "No route applies");
  await page.goto("./#/no-such-view");
  await shows(page, "This page does not exist");
});

pageTest("each page says that it is loading until the response arrives", async (page) => {
  await page.route("**/api/**", () => {});
  for (const [view, text] of Object.entries({
    graph: "Loading the graph",
    checks: "Loading the checks",
    denials: "Loading the denials",
    "workload?namespace=shop&name=client": "Loading the workload",
    "explain?source=shop/client&destination=web.shop:80": "Querying the proxies",
  })) {
    await page.goto(`./#/${view}`);
    await page.getByRole("status").getByText(text).waitFor();
  }
});

pageTest("the graph shows hops, rates, errors, denials and plaintext", async (page) => {
  deployStore();
  await page.goto("./#/graph?namespace=store&idle=1");
  for (const name of ["frontend", "catalog", "orders", "database"]) await item(page, `service store/${name}`).waitFor();
  for (const name of ["frontend", "catalog", "orders", "database", "waypoint", "ingress-istio"]) {
    await page.goto(`./#/workload?namespace=store&name=${name}`);
    await row(page, "Pods", / Healthy$/);
  }
  traffic.push(
    sendTraffic("external", ["10.77.3.10/[1-12]"]),
    sendTraffic("outside/legacy", ["frontend.store"]),
    sendTraffic("store/deploy/frontend", ["catalog/[1-7]", "catalog/fail/1000000000", "orders/[1-3]", "orders/admin"]),
    sendTraffic("store/deploy/catalog", ["database"]),
    sendTraffic("store/deploy/orders", ["database", "host.lab.example:8080"]),
    sendTraffic("shop/stranger", ["vault"]),
  );
  await openStore(page);
  await item(page, "gateway store/ingress-istio").waitFor();
  await item(page, "workload outside/legacy, not in the mesh").waitFor();
  assert.equal(await item(page, "waypoint store/waypoint").count(), 1);

  const line = (/** @type {RegExp} */ name) =>
    item(page, name).locator(".line").evaluate((path) => {
      const { stroke, strokeWidth, strokeDasharray } = getComputedStyle(path);
      return { stroke, width: parseFloat(strokeWidth), dashed: strokeDasharray !== "none" };
    });
  const [busy, plain, failing] = [await line(/^store\/ingress-istio to/), await line(/^outside\/legacy to/), await line(/^store\/frontend to.*errors/)];
  assert.ok(busy.width > plain.width, `${busy.width} > ${plain.width}`);
  assert.deepEqual([busy.dashed, plain.dashed], [false, true]);
  assert.equal(new Set([busy.stroke, plain.stroke, failing.stroke]).size, 3);

  const before = await positions(page);
  await refreshed(page);
  assert.deepEqual(await positions(page), before);
  await page.setViewportSize({ width: 1360, height: 600 });
  await refreshed(page);
  await screenshot(page, "graph");

  await item(page, /^store\/frontend to.*errors/).locator("text").first().click();
  await page.getByRole("complementary", { name: "Details" }).getByText("spiffe://cluster.local/ns/store/sa/frontend").first().waitFor();
  await page.emulateMedia({ colorScheme: "dark" });
  await screenshot(page, "graph-dark");
}, /status of 404/);

pageTest("the graph pans, zooms and fits", async (page) => {
  await openStore(page);
  const node = item(page, "service store/frontend");
  const box = async () => (await node.boundingBox()) ?? assert.fail("the node is not visible");
  const fitted = await box();
  await page.mouse.move(fitted.x + 30, fitted.y + 20);
  await page.mouse.down();
  await page.mouse.move(fitted.x + 130, fitted.y + 20, { steps: 4 });
  await page.mouse.up();
  const moved = await box();
  assert.equal(Math.round(moved.x + moved.width / 2 - fitted.x - fitted.width / 2), 100);
  assert.doesNotMatch(page.url(), /select/);
  await page.getByRole("button", { name: "Zoom in" }).click();
  assert.ok((await box()).width > fitted.width * 1.2);
  await page.getByRole("button", { name: "Fit to window" }).click();
  assert.deepEqual(await box(), fitted);
});

pageTest("filters and the table are in the URL", async (page) => {
  await page.goto("./");
  await item(page, /^shop\/stranger to shop\/vault, [\d.]+ conn\/s, 100% denied/).waitFor({ state: "attached" });
  await screenshot(page, "graph-all");
  await page.getByRole("combobox", { name: "Namespace" }).selectOption("store");
  await item(page, "workload shop/stranger").waitFor({ state: "detached" });
  await item(page, "service store/database").click();
  await page.getByRole("link", { name: "Focus", exact: true }).click();
  await item(page, "gateway store/ingress-istio").waitFor({ state: "detached" });
  await page.getByLabel("Show as table").check();
  assert.equal(new URL(page.url()).hash, "#/graph?focus=store%2Fdatabase&table=1");
  await page.reload();
  await row(page, "Traffic", /^store\/orders – store\/database store\/database (mTLS|same node)/);
  assert.equal(await page.getByRole("row").count(), 3);
  await page.getByRole("link", { name: "Clear the focus" }).click();
  await page.getByLabel("Problems only").check();
  await row(page, "Traffic", /^outside\/legacy .* plaintext/);
  assert.equal(await page.getByRole("row", { name: "store/database" }).count(), 0);
  await screenshot(page, "table");
});

pageTest("a workload's page has its traffic, policies, routes and certificate, with markup as text", async (page) => {
  await page.goto("./#/workload?namespace=store&name=orders");
  await shows(page, "Success rate");
  await row(page, "Callers", /^store\/frontend waypoint store\/orders store\/orders (mTLS|same node)/);
  await row(page, "Callees", /^store\/orders – store\/database/);
  await row(page, "Policies", /^store\/no-admin DENY L7 .*\/<b>path<\/b>.*\/admin/);
  await row(page, "Routes", /^store\/orders HTTPRoute.*<b>header<\/b>/);
  await row(page, "Certificates", /^spiffe:\/\/cluster.local\/ns\/store\/sa\/orders .*\d{4}, \d\d:\d\d/);
  assert.equal(await page.locator("main b").count(), 0);
  await screenshot(page, "workload");
});

pageTest("denials name the deciding rule and link to the explain form", async (page) => {
  await page.goto("./#/denials");
  await row(page, "Recent denials", /store\/frontend .* store\/orders .* GET \/admin .* store\/no-admin, rule 1/);
  await row(page, "Recent denials", /shop\/stranger .* tcp, port 8080 No ALLOW rule matched shop\/vault-clients/);
  await screenshot(page, "denials");
  await page.getByRole("link", { name: "Explain shop/stranger" }).first().click();
  await shows(page, /^NOT ALLOWED.*vault-clients/);
  await page.goBack();
  await page.getByRole("link", { name: "Explain store/frontend" }).first().click();
  await shows(page, /^NOT ALLOWED.*no-admin/);
  await screenshot(page, "explain");
});

pageTest("the overview has namespaces, charts and external hosts, and names its cluster and its age", async (page) => {
  await page.goto("./#/namespaces");
  await row(page, "Namespaces", /^store 6 of 6 [\d.]+ [\d.]+%/);
  await row(page, "External hosts", /^host.lab.example store\/orders 8080 [1-9]/);
  await page.getByRole("figure", { name: "Requests per second" }).getByText(/^all [1-9]/).waitFor();
  await page.getByRole("banner").getByText(/^lab /).waitFor();
  await shows(page, /^Read \d+ s ago/);
  await screenshot(page, "namespaces");
});

pageTest("a table sorts by a column, and keeps the order at a refresh", async (page) => {
  await page.goto("./#/namespaces?namespace=store");
  const workloads = page.getByRole("table", { name: "Workloads" });
  const first = () => workloads.getByRole("cell").first().innerText();
  await workloads.getByRole("button", { name: "Requests/s" }).click();
  assert.equal(await first(), "frontend");
  await workloads.getByRole("button", { name: "Name" }).dblclick();
  for (let round = 0; round < 2; round++) await page.waitForResponse("**/api/overview*");
  assert.equal(await first(), "waypoint");
});

pageTest("live traffic has requests, connections and denials", async (page) => {
  await page.goto("./#/live?resource=svc/store/orders");
  await row(page, "Latest traffic", /store\/frontend store\/orders GET \/1 200/);
  await row(page, "Latest traffic", /GET \/admin denied 403 .*no-admin/);
  assert.equal(await page.getByRole("row", { name: "catalog" }).count(), 0);
  await screenshot(page, "live");
  await page.getByLabel("Resource").fill("ns/shop");
  await page.keyboard.press("Enter");
  await row(page, "Latest traffic", /shop\/stranger shop\/vault connection denied/);
});

pageTest("explain reports bad input, shows markup as text, and keeps headers out of the URL", async (page) => {
  await page.goto("./#/explain");
  await page.getByLabel("Source").fill("store/<b>name</b>");
  await page.getByLabel("Destination").fill("orders.store:80");
  await page.keyboard.press("Enter");
  await page.getByRole("alert").getByText("<b>name</b>").waitFor();
  assert.equal(await page.locator("main b").count(), 0);
  await page.getByLabel("Source").fill("store/deploy/frontend");
  await page.getByLabel("Path").fill("/<b>other</b>");
  await page.keyboard.press("Enter");
  await page.getByRole("alert").getByText("/<b>other</b>").waitFor();
  assert.equal(await page.locator("main b").count(), 0);
  await page.getByLabel("Path").fill("/other");
  await page.getByLabel("Headers").fill("x-note: <b>header</b>");
  const [request] = await Promise.all([page.waitForRequest("**/api/explain*"), page.getByRole("button", { name: "Explain" }).click()]);
  assert.equal(new URL(request.url()).searchParams.get("header"), "x-note: <b>header</b>");
  await page.getByRole("region", { name: "Steps" }).getByText("/other").first().waitFor();
  assert.doesNotMatch(page.url(), /x-note/);
}, /status of 400/);

pageTest("the keyboard alone reaches the graph, its details and the other pages", async (page) => {
  await openStore(page);
  await page.keyboard.press("Tab");
  assert.ok(await isFocused(page.getByRole("link", { name: "Skip to content" })));
  await page.keyboard.press("Enter");
  await page.keyboard.press("Tab");
  assert.ok(await isFocused(page.getByRole("combobox", { name: "Namespace" })));
  await pressUntil("Tab", page.locator('.content [tabindex="0"]'));
  await pressUntil("ArrowRight", item(page, "service store/frontend"));
  const orders = item(page, "service store/orders");
  await pressUntil("ArrowDown", orders);
  await page.keyboard.press("Enter");
  const details = page.getByRole("complementary", { name: "Details" });
  await details.getByRole("heading", { name: "store/orders" }).waitFor();
  await refreshed(page);
  assert.ok(await isFocused(orders));
  await screenshot(page, "keyboard");

  const open = details.getByRole("link", { name: "Open workload" });
  await pressUntil("Tab", open);
  await refreshed(page);
  assert.ok(await isFocused(open));
  await page.keyboard.press("Escape");
  await details.waitFor({ state: "hidden" });
  assert.ok(await isFocused(orders));
  await page.keyboard.press("Enter");
  await pressUntil("Tab", open);
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { level: 1, name: "store/orders" }).waitFor();

  await pressUntil("Shift+Tab", page.getByRole("navigation").getByRole("link", { name: "Explain" }));
  await page.keyboard.press("Enter");
  await pressUntil("Tab", page.getByLabel("Source"));
  await page.keyboard.type("shop/client");
  await page.keyboard.press("Tab");
  await page.keyboard.type("vault.shop:80\n");
  await shows(page, "allowed by policy shop/vault-clients rule 0");
});

pageTest("no page is wider than a narrow window", async (page) => {
  await page.setViewportSize({ width: 390, height: 800 });
  for (const [name, view, text] of /** @type {const} */ ([
    ["graph", "graph?focus=store/orders", "req/s"],
    ["workload", "workload?namespace=store&name=orders", "store/no-admin"],
    ["namespaces", "namespaces", "External hosts"],
    ["live", "live", "Latest traffic"],
    ["denials", "denials", "Deciding rule"],
    ["explain", "explain?source=shop/client&destination=vault.shop:80", "Steps"],
  ])) {
    await page.goto(`./#/${view}`);
    await page.locator("main :is(text, td, th, h2)").getByText(text).first().waitFor();
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390, name);
    await screenshot(page, `narrow-${name}`);
  }
});

pageTest("a hidden tab sends no requests", async (page) => {
  await page.clock.install();
  await page.goto("./#/denials");
  await shows(page, "Deciding rule");
  // Headless Chromium never hides a tab.
  const setHidden = (/** @type {boolean} */ hidden) =>
    page.evaluate((value) => {
      Object.defineProperty(document, "hidden", { value, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
    }, hidden);
  await setHidden(true);
  const requests = await page.evaluateHandle(() => {
    const [counter, original] = [{ count: 0 }, fetch];
    globalThis.fetch = (...args) => ((counter.count += 1), original(...args));
    return counter;
  });
  await page.clock.runFor(30_000);
  assert.deepEqual(await requests.jsonValue(), { count: 0 });
  await Promise.all([page.waitForRequest("**/api/denials"), setHidden(false)]);
});

pageTest("checks list a mistake before what passed", async (page) => {
  e2e(["label", "-n", "shop", "svc/web", "istio.io/use-waypoint=missing"]);
  await page.goto("./#/checks");
  await row(page, "Findings", /^(warning|failure) .*missing/);
  assert.match(await page.getByRole("row").nth(1).innerText(), /^(warning|failure)/);
  assert.match(await page.getByRole("row").last().innerText(), /^ok/);
  await screenshot(page, "checks");
});

pageTest("500 services in the lab start as namespaces, and each can be found", async (page) => {
  deployManyServices();
  await page.goto("./#/graph?idle=1");
  await shows(page, "namespaces are collapsed");
  for (let team = 0; team < 20; team++) await item(page, `namespace team-${team}, 25 services`).waitFor();
  await screenshot(page, "500-services");
  await item(page, /^namespace team-7,/).click();
  await page.getByRole("link", { name: "Open namespace" }).click();
  await item(page, "service team-7/service-487").waitFor();
  assert.equal(await item(page, /^service /).count(), 25);
  await page.goto("./#/graph");
  await page.getByLabel("Search").pressSequentially("service-499");
  await item(page, "service team-19/service-499").waitFor();
  assert.equal(await item(page, /./).count(), 1);
});

pageTest("traffic between 500 services is grouped, or listed if that is not enough", async (page) => {
  let json = busyMesh(20);
  await page.route("**/api/graph", (route) => route.fulfill({ json }));
  await page.goto("./");
  await item(page, /^namespace team-7, [\d.]+% errors/).waitFor();
  assert.equal(await item(page, /^namespace /).count(), 20);
  await screenshot(page, "500-busy");
  await page.getByRole("combobox", { name: "Namespace" }).selectOption("team-7");
  await item(page, "service team-7/service-487").waitFor();
  await screenshot(page, "500-busy-namespace");

  json = busyMesh(1);
  await page.getByRole("combobox", { name: "Namespace" }).selectOption("team-0");
  await shows(page, "they are shown as a table");
  await page.getByRole("link", { name: "Show more" }).click();
  await shows(page, `200 of ${json.edges.length} rows`);
  await page.getByLabel("Problems only").check();
  await item(page, "service team-0/service-7").waitFor();
});

pageTest("a proxy that cannot be read is named, and the rest is still shown", async (page) => {
  await Promise.all(traffic.map((stop) => stop()));
  e2e(["kill", "ztunnel-b", "--stay-down"]);
  await page.goto("./#/graph?namespace=store&idle=1");
  await page.getByText("could not be read").click();
  await refreshed(page);
  await page.getByRole("listitem").filter({ hasText: /ztunnel/ }).first().waitFor();
  await item(page, "gateway store/ingress-istio").waitFor();
  await screenshot(page, "unread");
});

pageTest("an unknown workload and a server that is gone are errors", async (page) => {
  await page.goto("./#/workload?namespace=store&name=absent");
  await page.getByRole("alert").getByText("Cannot load the workload").waitFor();
  await page.goto("./#/graph?namespace=store&idle=1");
  await item(page, "gateway store/ingress-istio").waitFor();
  await dashboard.stop();
  await page.getByRole("alert").getByText(/out of date.*not reachable/).waitFor();
  assert.ok(await item(page, "gateway store/ingress-istio").isVisible());
  await screenshot(page, "server-gone");
  await page.getByRole("link", { name: "Checks" }).click();
  await page.getByRole("alert").getByText("Cannot load the checks").waitFor();
}, /status of 404|net::ERR_/);
