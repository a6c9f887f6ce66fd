/** The console's modules that need no browser. `tests/tidy/test_tools.py` runs this with `deno test`. */
import { deepStrictEqual as equal, throws } from "node:assert";
import { duration_ms, labels } from "../../../src/bettercompute/console/web/inputs.js";
import { commandLine, payloadOf, typedOf } from "../../../src/bettercompute/console/web/run_request.js";
import { meets, parse } from "../../../src/bettercompute/console/web/selector.js";
import { lasting } from "../../../src/bettercompute/console/web/words.js";
import vectors from "../../vectors/selectors.json" with { type: "json" };

const nodes = vectors.nodes.map((node, index) => ({
  ...node,
  state: "joined",
  role: "node",
  address: `10.0.${index}.1`,
}));
const found = (text) => nodes.filter((node) => meets(node, parse(text))).map(({ id }) => id);

// The server passes the same cases in tests/unit/api/test_fleet.py.
for (const [text, ids] of Object.entries(vectors.cases)) {
  Deno.test(`the selector ${text}`, () => equal(found(text), ids));
}

Deno.test("other words are looked for in names, addresses and labels", () => {
  equal(["N3", "10.0.3", "h100 fra", "h10,site=ams1"].map(found), [["n3"], ["n4"], ["n2"], ["n1"]]);
});

Deno.test("spaces join requirements and words as commas do", () => {
  equal(["rack=7 site=ams1", "fra gpu=H100", "ams !gpu"].map(found), [["n1"], ["n2"], ["n4"]]);
});

Deno.test("a duration is read as people write it, and as it is written for the command line", () => {
  equal(["", " 10 MIN ", "1h30m", "1.5d"].map(duration_ms), [undefined, 600_000, 5_400_000, 129_600_000]);
  for (const text of ["10", "-1s", "soon", "1h x"]) throws(() => duration_ms(text), /is no duration/);
  for (let ms = 500; ms < 1e9; ms *= 6) equal(duration_ms(lasting(ms)), ms);
});

Deno.test("labels are pairs", () => {
  equal(labels("rack = 7, gpu=h100 spare="), { rack: "7", gpu: "h100", spare: "" });
  throws(() => labels("rack"), /is no label/);
});

Deno.test("a payload passes through the form unchanged", () => {
  const payload = { text: "007", number: 5, boolean: true, list: ["a, b", "c"], json: [{ name: "A" }] };
  const kind = { fields: Object.keys(payload).map((name) => ({ name, type: name })) };
  equal(payloadOf(kind, typedOf(payload)), payload);
});

Deno.test("a command line quotes what a shell would interpret", () => {
  equal(
    commandLine({ version: "0.2.0", why: "it's $late", nodes: ["a", "b"], canary: "1", soak_ms: 600_000 }),
    "better-compute rollouts upgrade 0.2.0 --why 'it'\\''s $late' --canary 1 --soak 10m --node a,b",
  );
});
