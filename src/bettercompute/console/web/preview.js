// @ts-check
/** Ask the API what a form would do, while it is being filled in. The question is the form's body as JSON. */
import { callApi } from "./api.js";
import { h } from "./dom.js";
import { draw } from "./frame.js";
import { withCode } from "./lists.js";

const TYPING_MS = 150;

/** @template Answer */
export class Preview {
  /** The last answer, which may be to an earlier question. @type {Answer | null} */ value = null;
  /** Why there is none. */ problem = "";
  #body;
  #ask;
  #answered = { question: "", version: "" };
  #isAsking = false;

  /** @param {() => any} body it throws if a field cannot be read @param {(body: any) => Promise<Answer>} answer */
  constructor(body, answer) {
    this.#body = body;
    this.#ask = answer;
  }

  get #question() {
    try {
      return JSON.stringify(this.#body());
    } catch (error) {
      return /** @type {Error} */ (error).message;
    }
  }

  /** The answer to what the form says at this moment, if it has come. */
  get current() {
    return this.#question === this.#answered.question ? this.value : null;
  }

  /** A form calls this whenever it is drawn. It asks again when the question or `version` has changed, one request at
   * a time. @param {string} [version] of what the answer depends on */
  async watch(version = "") {
    if (this.#isAsking || this.#question === this.#answered.question && version === this.#answered.version) return;
    this.#isAsking = true;
    await new Promise((resolve) => setTimeout(resolve, TYPING_MS));
    const question = this.#question;
    try {
      [this.value, this.problem] = [await this.#ask(this.#body()), ""];
    } catch (error) {
      [this.value, this.problem] = [null, /** @type {Error} */ (error).message];
    }
    [this.#answered, this.#isAsking] = [{ question, version }, false];
    draw();
  }

  /** Watch, and show the answer or why there is none. @param {(answer: Answer) => any} content */
  view(content) {
    this.watch();
    const isAwaited = this.#question !== this.#answered.question;
    return h(
      "div",
      { key: "plan", class: "plan", "aria-live": "polite", "aria-busy": String(isAwaited) },
      this.value ? content(this.value) : h("p", { class: this.problem && "alarm" }, withCode(this.problem || "…")),
    );
  }
}

/** The dry run of a POST. @param {string} path @param {() => any} body @returns {Preview<any>} */
export const dryRun = (path, body) =>
  new Preview(body, (request) => callApi(path, { method: "POST", body: { ...request, dry_run: true } }));

/** What a dry run says is lost. @param {string[]} sentences */
export const lossList = (sentences) =>
  sentences.length > 0 &&
  h("div", null, h("b", null, "What is lost"), h("ul", null, sentences.map((text) => h("li", null, withCode(text)))));
