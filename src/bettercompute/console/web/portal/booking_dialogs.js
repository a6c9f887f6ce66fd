// @ts-check
/** Booking GPUs, and extending and ending a booking. A dialog shows a quote before it starts a charge. */
import { callApi, read } from "../api.js";
import { choice, field, fieldRow, formDialog } from "../dialog.js";
import { h } from "../dom.js";
import { base, draw, navigate } from "../frame.js";
import { dateTimeValue, parseDateTime, parseInteger } from "../inputs.js";
import { quiet, withQuery } from "../lists.js";
import { money, unitPrice } from "../money.js";
import { Preview } from "../preview.js";
import { counted, dayAndTime, during, iso, number, timeZone, when, withLocalTimes } from "../words.js";
import { notice, tiles, whenLoaded } from "../parts.js";
import { sentence } from "./sentence.js";

/** A booking as `GET /v1/bookings/ID` answers it. @typedef {Record<string, any>} Booking */
/** @typedef {{currency: string, model: string, total_gpus: number, starts_at: string, ends_at: string, postponed: boolean, price: string | null, gpu_hours: string, amount: string, amount_change: string}} Quote */
/** A model's quote, or why it has none. @typedef {{quote?: Quote, problem?: string}} ModelQuote */
/** @typedef {{site: string, title: string, models: string[]}} Site */

const HOUR_MS = 3_600_000, DAY_MS = 24 * HOUR_MS;
const SITES_EVERY_MS = 60_000, QUOTES_EVERY_MS = 30_000;
const LENGTHS = { "1 hour": HOUR_MS, "4 hours": 4 * HOUR_MS, "1 day": DAY_MS, "1 week": 7 * DAY_MS };
const DATE_TIME_FIELD = { type: "datetime-local", required: true };

export const readSites = () => read("/v1/booking-sites?limit=500", SITES_EVERY_MS);

/** @param {Booking} booking or its quote */
export const gpusOf = ({ total_gpus, model }) => model ? `${total_gpus} × ${model}` : counted(total_gpus, "GPU");

/** `Preview.watch` asks again whenever its argument changes, so this value renews the quotes periodically. */
const quoteVersion = () => String(Math.floor(Date.now() / QUOTES_EVERY_MS));

/** @param {string} text a refusal of the API */
const refusalView = (text) => h("p", { role: "alert" }, withLocalTimes(sentence(text)));

/** @param {Quote} quote */
const rateOf = ({ price, currency }) => price ? `${unitPrice(price, currency)} per GPU and hour` : "No charge";

/** Without a quote, it has no amount. @param {string} label @param {Quote | null | undefined} quote */
const totalView = (label, quote) =>
  h(
    "p",
    { class: "total", "aria-live": "polite", "aria-atomic": "true" },
    h("span", null, label),
    h("span", null, " ", h("b", null, quote ? money(quote.amount_change, quote.currency) : "–")),
    quote && h("small", null, ` ${rateOf(quote)}`),
  );

export function bookDialog() {
  const form = new BookingForm();
  formDialog("Book GPUs", {
    button: () => form.quote?.postponed ? `Book from ${dayAndTime(form.quote.starts_at)}` : "Book",
    content: () => whenLoaded(readSites(), ({ items }) => form.view(items)),
    isReady: () => Boolean(form.quote),
    submit: (key) => form.submit(key),
  });
}

class BookingForm {
  values = {
    site: "",
    model: "",
    gpus: "1",
    nodes: "1",
    start: "now",
    starts_at: dateTimeValue(Math.ceil(Date.now() / HOUR_MS) * HOUR_MS + HOUR_MS),
    length_ms: String(4 * HOUR_MS),
    ends_at: dateTimeValue(Math.ceil(Date.now() / HOUR_MS) * HOUR_MS + DAY_MS),
  };
  /** The GPU models of the chosen site. @type {string[]} */
  #models = [];

  /** Each model is quoted, so that its tile says what it costs and when it is free. @type {Preview<Map<string, ModelQuote>>} */
  #quotes = new Preview(() => ({ request: this.#request(), models: this.#models }), async ({ request, models }) => {
    const quotes = new Map();
    for (const model of models) {
      const answer = callApi(withQuery("/v1/quotes/booking", { ...request, model }));
      quotes.set(model, await answer.then((quote) => ({ quote }), ({ message }) => ({ problem: message })));
    }
    return quotes;
  });

  /** The quote of what the form says at this moment. */
  get quote() {
    return this.#quotes.current?.get(this.values.model)?.quote;
  }

  /** It throws if a field cannot be read. @returns {Record<string, any>} */
  #request() {
    const { site, gpus, nodes, start, starts_at, length_ms, ends_at } = this.values;
    if (!parseInteger(gpus) || !parseInteger(nodes)) throw new Error("Enter how many GPUs and machines you need.");
    if ((start !== "now" && !starts_at) || (!length_ms && !ends_at)) throw new Error("Enter a date and a time.");
    return {
      site,
      gpus: parseInteger(gpus),
      nodes: parseInteger(nodes),
      ...start !== "now" && { starts_at: iso(parseDateTime(starts_at) ?? 0) },
      ...length_ms ? { duration_ms: Number(length_ms) } : { ends_at: iso(parseDateTime(ends_at) ?? 0) },
    };
  }

  /** @param {string} key */
  async submit(key) {
    const shown = this.quote;
    if (!shown) throw new Error("Wait for the price.");
    const { model, postponed, starts_at, ends_at } = shown;
    // If the GPUs are free only later, the quote's times replace the typed ones. The button names them.
    const body = { ...this.#request(), model, ...postponed && { starts_at, ends_at, duration_ms: undefined } };
    const { price } = await callApi(withQuery("/v1/quotes/booking", /** @type {any} */ (body)));
    if (price !== shown.price) {
      await this.#quotes.watch("changed"); // Any new version makes it fetch the quotes again.
      throw new Error("The price has just changed, so nothing was booked. Check the new price, and try again.");
    }
    const { booking_id } = await callApi("/v1/bookings", { method: "POST", body, key });
    navigate(`${base}gpus/${booking_id}`);
  }

  /** Select the first location and model that is free, unless the customer has begun to choose.
   * @param {Site[]} sites */
  async #preselectFreeGpus(sites) {
    const untouched = JSON.stringify(this.values), request = this.#request();
    for (const place of sites.flatMap(({ site, models }) => models.map((model) => ({ site, model })))) {
      const quote = await callApi(withQuery("/v1/quotes/booking", { ...request, ...place })).catch(() => null);
      if (JSON.stringify(this.values) !== untouched) return;
      if (quote && !quote.postponed) {
        Object.assign(this.values, place);
        return draw();
      }
    }
  }

  /** @param {Site[]} sites */
  view(sites) {
    if (!sites.length) return notice("plain", "There are no GPUs to book at the moment.");
    const { values } = this, site = sites.find((candidate) => candidate.site === values.site) ?? sites[0];
    const isOpening = !values.site;
    values.site = site.site;
    this.#models = site.models;
    if (!site.models.includes(values.model)) values.model = site.models[0];
    if (isOpening && (sites.length > 1 || site.models.length > 1)) this.#preselectFreeGpus(sites);
    this.#quotes.watch(quoteVersion());
    const count = { type: "number", min: 1, required: true };
    const lengths = Object.entries(LENGTHS).map(([text, ms]) => ({ value: String(ms), text }));
    return [
      fieldRow(
        choice("Location", values, "site", sites.map(({ site, title }) => ({ value: site, text: title }))),
        field("GPUs per machine", values, "gpus", count),
        field("Machines", values, "nodes", count),
      ),
      fieldRow(
        choice("Start", values, "start", [{ value: "now", text: "Now" }, { value: "later", text: "Later" }]),
        choice("Length", values, "length_ms", [...lengths, { value: "", text: "Until a time that I choose" }]),
      ),
      (values.start !== "now" || !values.length_ms) && fieldRow(
        values.start !== "now" && field(`From (${timeZone()})`, values, "starts_at", DATE_TIME_FIELD),
        !values.length_ms && field(`Until (${timeZone()})`, values, "ends_at", DATE_TIME_FIELD),
      ),
      h(
        "div",
        { class: "wide-tiles gpu-models" },
        tiles("GPU model", values, "model", site.models.map((model) => this.#tile(model))),
      ),
      this.#charge(),
    ];
  }

  /** @param {string} model */
  #tile(model) {
    // Unlike `current`, `value` keeps the last answer while the form is being edited, so the tiles do not flicker.
    const { quote, problem } = this.#quotes.value?.get(model) ?? {};
    const free = quote?.postponed ? `Next free ${when(Date.parse(quote.starts_at))}` : "Free at that time";
    return {
      value: model,
      name: model,
      detail: quote ? free : problem && "Not available",
      price: quote && rateOf(quote),
    };
  }

  #charge() {
    const { quote } = this, problem = this.#quotes.problem || this.#quotes.current?.get(this.values.model)?.problem;
    if (problem) return refusalView(problem);
    return h(
      "div",
      { class: "quote", "aria-busy": String(!quote) },
      quote?.postponed && notice("warn", "These GPUs are taken at that time. You can book the next free time."),
      h("p", null, quote ? `${gpusOf(quote)}, ${during(quote.starts_at, quote.ends_at)} (${timeZone()})` : "…"),
      totalView("Total", quote),
      quiet("You pay for the time that you have the GPUs, used or not. A server for them costs its plan's price."),
    );
  }
}

/** @param {Booking} booking */
export function extendDialog(booking) {
  const path = `/v1/bookings/${booking.booking_id}`, end_ms = Date.parse(booking.ends_at);
  const values = { until: dateTimeValue(end_ms + HOUR_MS) };
  const body = () => ({ ends_at: iso(parseDateTime(values.until) ?? end_ms) });
  /** @type {Preview<Quote>} */ const quote = new Preview(
    body,
    (request) => callApi(withQuery(`${path}/quote`, request)),
  );
  /** @param {[string, number]} length */
  const shortcut = ([name, ms]) => {
    const onclick = () => {
      values.until = dateTimeValue(end_ms + ms);
      draw();
    };
    return h("button", { type: "button", onclick }, `By ${name}`);
  };
  formDialog(`Extend the booking of ${gpusOf(booking)}`, {
    button: "Extend",
    content() {
      quote.watch(quoteVersion());
      const { current, problem } = quote;
      return [
        h("p", null, `It ends ${when(end_ms)}. It can go on at the same price, for as long as its GPUs are free.`),
        field(`New end (${timeZone()})`, values, "until", DATE_TIME_FIELD),
        h("div", { class: "actions" }, Object.entries(LENGTHS).map(shortcut)),
        problem ? refusalView(problem) : h(
          "div",
          { class: "quote", "aria-busy": String(!current) },
          totalView("Additional cost", current),
          current && quiet(`The whole booking then costs ${money(current.amount, current.currency)}.`),
        ),
      ];
    },
    isReady: () => quote.current !== null,
    submit: (key) => callApi(`${path}/extend`, { method: "POST", body: body(), key }),
  });
}

/** @param {Booking} booking */
export function endDialog(booking) {
  const values = { typed: "" }, count = number(booking.total_gpus), hasBegun = booking.state !== "booked";
  const verb = hasBegun ? "End" : "Cancel";
  formDialog(`${verb} the booking of ${gpusOf(booking)}`, {
    button: `${verb} booking`,
    destroys: () => true,
    content: () => [
      hasBegun
        ? h(
          "p",
          null,
          h("b", null, "Whatever runs on its GPUs is stopped now."),
          " You pay for them no longer. Its servers are shut down, keep their disks, and cost money until you delete them.",
        )
        : h("p", null, "It has not begun, so it costs nothing."),
      h("p", null, "Others can then book these GPUs."),
      field(`Type ${count}, the number of its GPUs, to confirm`, values, "typed", { inputmode: "numeric" }),
    ],
    isReady: () => values.typed.trim() === count,
    submit: (key) => callApi(`/v1/bookings/${booking.booking_id}/end`, { method: "POST", key }),
  });
}
