// @ts-check
/** Send an order so that it makes one server at most, whatever happens to its answer.
 *
 * The tab remembers an order until it has an answer, also over a reload. That record has no password or user data, so
 * the request cannot be repeated from it. The server is looked up by its name instead, and the next order takes the same
 * idempotency key: the API then carries out only one of the two, even if the first is still on its way. */
import { callApi, Failure, read } from "../api.js";
import { signedInCustomer } from "../frame.js";

/** @typedef {Record<string, any>} Values */
/** @typedef {{key: string, names: string[], title: string}} Unanswered */

const storageKey = () => `portal.order.${signedInCustomer()}`;

/** @returns {Unanswered | null} */
export const unanswered = () => JSON.parse(sessionStorage.getItem(storageKey()) ?? "null");

export const forgetUnanswered = () => sessionStorage.removeItem(storageKey());

/** @param {string} name */
const pathOf = (name) => `/v1/instances?${new URLSearchParams({ name })}`;

/** @param {Values} [page] @returns {Values | undefined} */
const serverIn = (page) => page?.items.find((/** @type {Values} */ { state }) => state !== "deleting");

/** The server that an unanswered order has made, once it is known. */
export const readOrdered = () => unanswered()?.names.map((name) => serverIn(read(pathOf(name)).value)).find(Boolean);

/** Return the new server, or that of an unanswered order. `check` may throw to stop the order before it is sent.
 * @param {Values} body @param {() => Promise<unknown>} check @returns {Promise<Values>} */
export async function orderOnce(body, check) {
  const earlier = unanswered(), names = [...new Set([...earlier?.names ?? [], body.name])];
  const made = earlier && await takeEarlierServer(earlier);
  if (made) return made;
  // Only a name that was free is remembered, so a server that has it later is the order's.
  if (!earlier?.names.includes(body.name) && serverIn(await callApi(pathOf(body.name)))) {
    throw new Failure(`You already have a server named ${body.name}. Choose another name.`, 409, "name-taken");
  }
  await check();
  const key = earlier?.key ?? crypto.getRandomValues(new Uint32Array(4)).join("-");
  sessionStorage.setItem(storageKey(), JSON.stringify({ key, names, title: body.title || body.name }));
  try {
    const server = await callApi("/v1/instances", { method: "POST", body, key });
    forgetUnanswered();
    return server;
  } catch (error) {
    const failure = /** @type {Failure} */ (error);
    if (earlier && failure.message.includes(`${key} was used`)) {
      // The earlier order has overtaken this one, or its server has been deleted since.
      const made = await takeEarlierServer(earlier);
      forgetUnanswered();
      return made ?? orderOnce(body, check);
    }
    // A refusal says nothing about an earlier request.
    if (failure.isRefusal && !earlier) forgetUnanswered();
    throw failure;
  }
}

/** Return the server of an unanswered order if it exists, and then forget the order. @param {Unanswered} order */
async function takeEarlierServer({ names }) {
  const server = (await Promise.all(names.map((name) => callApi(pathOf(name))))).map(serverIn).find(Boolean);
  if (server) forgetUnanswered();
  return server;
}
