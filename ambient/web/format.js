// SPDX-License-Identifier: Apache-2.0
// Figures and names as text.

/** @param {number} value */
export function number(value) {
  if (value >= 1000) return `${(value / 1000).toFixed(1)}k`;
  if (value > 0 && value < 0.1) return "<0.1";
  return value.toFixed(value >= 100 || value === 0 ? 0 : 1);
}

/**
 * Never rounds to 0% or 100%, which would hide a rare failure.
 * @param {number} ratio
 */
export function percent(ratio) {
  const value = ratio > 0 && ratio < 1 ? Math.min(Math.max(ratio * 100, 0.1), 99.9) : ratio * 100;
  return `${Number(value.toFixed(1))}%`;
}

/** @param {number} milliseconds */
export function duration(milliseconds) {
  return milliseconds >= 1000 ? `${number(milliseconds / 1000)} s` : `${number(milliseconds)} ms`;
}

/** @param {number} perSecond */
export function throughput(perSecond) {
  const unit = Math.max(0, Math.min(3, Math.floor(Math.log10(perSecond) / 3)));
  return `${number(perSecond / 1000 ** unit)} ${["B", "kB", "MB", "GB"][unit]}/s`;
}

/**
 * @param {number} amount
 * @param {string} singular
 * @param {string} plural
 */
export function count(amount, singular, plural = `${singular}s`) {
  return `${amount} ${amount === 1 ? singular : plural}`;
}

/** @param {{namespace: string | null, name: string | null}} object */
export function qualified({ namespace, name }) {
  return namespace ? `${namespace}/${name}` : (name ?? "");
}

/**
 * The local time.
 * @param {string | number} time
 */
export function dateTime(time) {
  return new Date(time).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" });
}

/** @param {number} seconds */
export function age(seconds) {
  return seconds < 120 ? `${Math.round(seconds)} s ago` : `${Math.round(seconds / 60)} min ago`;
}
