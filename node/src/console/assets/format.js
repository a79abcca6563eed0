// Formats values for display. An unknown value becomes a dash.

const orDash = (format) => (value) => (value === null || value === undefined ? "–" : format(value));

/** Formats a number with about three significant digits, but never rounds its integer part. */
export const number = orDash((value) =>
  value.toLocaleString("en-US", { maximumFractionDigits: value < 1 ? 2 : value < 100 ? 1 : 0 }),
);

export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

export const bytes = orDash((value) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  return `${number(value / 1024 ** power)} ${units[power]}`;
});

export const byteRate = orDash((value) => `${bytes(value)}/s`);

export const duration = orDash((ms) => {
  if (ms < 1000) return `${number(ms)} ms`;
  if (ms < 120_000) return `${number(ms / 1000)} s`;
  return ms < 7_200_000 ? `${Math.round(ms / 60_000)} min` : `${number(ms / 3_600_000)} h`;
});

/** Formats an RFC 3339 time in UTC, like the log does. */
export const dateTime = orDash((text) => text.slice(0, 19).replace("T", " "));

export const timeOfDay = (seconds) => new Date(seconds * 1000).toISOString().slice(11, 19);

/** Returns the last tier's value: "eu-1" for "region=eu,dc=eu-1". */
export function lastTier(locality) {
  const tier = locality.split(",").at(-1);
  return tier.slice(tier.indexOf("=") + 1) || "No locality";
}

/** Returns the last tier's value, or the whole locality if another one of `all` has the same value. */
export function shortLocality(locality, all) {
  const isAmbiguous = all.some((other) => other !== locality && lastTier(other) === lastTier(locality));
  return isAmbiguous ? locality : lastTier(locality);
}

export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);
