// SPDX-License-Identifier: Apache-2.0
// Headless Chromium, with a record of everything that a page must not do.

import { execFileSync } from "node:child_process";
import { fileURLToPath } from "node:url";
import { chromium } from "playwright-core";

/** @import {Locator, Page} from "playwright-core" */

const HANG_TIMEOUT_MS = 180_000;
const WINDOW = { width: 1440, height: 800 };

export function launch() {
  const executablePath = execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim();
  return chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
}

/**
 * A new page, with its console errors, uncaught exceptions and requests to other origins.
 * @param {import("playwright-core").Browser} browser
 * @param {string} address
 */
export async function newPage(browser, address) {
  const { origin } = new URL(address);
  const page = await browser.newPage({ baseURL: address, viewport: WINDOW, locale: "en-GB", timezoneId: "UTC" });
  page.setDefaultTimeout(HANG_TIMEOUT_MS);
  /** @type {string[]} */
  const errors = [];
  page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
  page.on("pageerror", (error) => errors.push(`uncaught: ${error.stack}`));
  page.on("request", (request) => new URL(request.url()).origin !== origin && errors.push(`request to ${request.url()}`));
  return { page, errors };
}

/**
 * @param {Page} page
 * @param {string} name
 */
export function screenshot(page, name) {
  return page.screenshot({ path: fileURLToPath(new URL(`../../../target/dashboard/${name}.png`, import.meta.url)), fullPage: true });
}

/**
 * Presses a key until the target has the focus.
 * @param {string} key
 * @param {Locator} target
 */
export async function pressUntil(key, target) {
  await target.waitFor();
  for (let presses = 0; presses < 100; presses++) {
    if (await isFocused(target)) return;
    await target.page().keyboard.press(key);
  }
  throw new Error(`${key} does not reach ${target}`);
}

/** @param {Locator} target */
export function isFocused(target) {
  return target.evaluate((element) => element.matches(":focus-visible"));
}

/**
 * Waits until the page has shown a new response: it sends the next request only then.
 * @param {Page} page
 */
export async function refreshed(page) {
  await page.waitForRequest("**/api/**");
  await page.waitForRequest("**/api/**");
}
