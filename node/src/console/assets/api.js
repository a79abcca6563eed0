// Requests to the JSON API of the node that served the page.

const TIMEOUT_MS = 10_000;

/** Throws an error with the node's message and the HTTP `status`, which is absent if the node did not respond. */
async function request(path, options = {}) {
  const headers = { "x-flotilla-console": "1" };
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  const response = await fetch(`api/${path}`, { ...options, headers, signal }).catch((cause) => {
    throw new Error("This node does not respond. Every other node serves the console too.", { cause });
  });
  if (!response.ok) throw Object.assign(new Error(await response.text()), { status: response.status });
  return response;
}

export async function get(name, parameters = {}) {
  return (await request(`${name}?${new URLSearchParams(parameters)}`)).json();
}

export async function post(name, fields = {}) {
  await request(name, { method: "POST", body: new URLSearchParams(fields) });
}
