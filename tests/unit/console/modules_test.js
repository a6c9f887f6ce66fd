/** The console's modules that need no browser. `tests/tidy/test_tools.py` runs this with `deno test`. */
import "./british_locale.js";
import { deepStrictEqual as equal, throws } from "node:assert";
import { parseReport, parseReportTime } from "../../../src/bettercompute/console/web/address_trace.js";
import { bookingBody, bookingCommand, movedTimes } from "../../../src/bettercompute/console/web/booking_request.js";
import {
  firstFree,
  freeSteps,
  laneRunsOf,
  leastFree,
  midnight,
} from "../../../src/bettercompute/console/web/calendar_times.js";
import { covers, draftOf, ruleInWords, rulesOf } from "../../../src/bettercompute/console/web/firewall_rules.js";
import { hourlyPrice, money, sum, unitPrice } from "../../../src/bettercompute/console/web/money.js";
import { textCell } from "../../../src/bettercompute/console/web/portal/csv.js";
import { keyProblem, keyText, PRIVATE_KEY } from "../../../src/bettercompute/console/web/portal/key_files.js";
import { columnSize, groupsOf, slabsOf } from "../../../src/bettercompute/console/web/host_columns.js";
import {
  dateTimeValue,
  parseBitRate,
  parseBytes,
  parseDateTime,
  parseDuration_ms,
  parseLabels,
} from "../../../src/bettercompute/console/web/inputs.js";
import {
  changeBody,
  createBody,
  formValuesOf as formValuesOfInstance,
  instanceCommand,
} from "../../../src/bettercompute/console/web/instance_request.js";
import { shortenedToFit } from "../../../src/bettercompute/console/web/map.js";
import { listText } from "../../../src/bettercompute/console/web/name_lists.js";
import { nodesInBrief } from "../../../src/bettercompute/console/web/run_names.js";
import { renderTerminal } from "../../../src/bettercompute/console/web/terminal_text.js";
import { commandLine, formValuesOf, payloadOf } from "../../../src/bettercompute/console/web/run_request.js";
import { matchesSearch, parse } from "../../../src/bettercompute/console/web/selector.js";
import { durationText, exactRate, exactSize, withLocalTimes } from "../../../src/bettercompute/console/web/words.js";
import { zone } from "../../../src/bettercompute/console/web/zone.js";
import vectors from "../../vectors/selectors.json" with { type: "json" };

const nodes = vectors.nodes.map((node, index) => ({
  ...node,
  state: "joined",
  role: "node",
  address: `10.0.${index}.1`,
}));
const found = (text) => nodes.filter((node) => matchesSearch(node, parse(text))).map(({ id }) => id);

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

Deno.test("a node is found by its host name, either address, a condition or a lock", () => {
  const more = { hostname: "Web.example.com", peer_address: "192.0.2.1", conditions: ["JournalFull"], flags: 1 };
  for (const text of ["web.example.com", "192.0.2.1", "10.0.0.1", "journalfull", "condition", "locked"]) {
    equal(
      [{ ...nodes[0], ...more }, nodes[1]].map((node) => Boolean(matchesSearch(node, parse(text)))),
      [true, false],
      text,
    );
  }
});

Deno.test("a list of names finds them all, however it is written", () => {
  const isName = (name) => nodes.some(({ id }) => id === name);
  const listed = (text) => nodes.filter((node) => matchesSearch(node, parse(text, isName))).map(({ id }) => id).join();
  for (const text of ["n1,n2", "N1 n2", "n[1-2]", "n[1,2,9]", "n1, n[2-2] gone", listText(["n1", "n2"])]) {
    equal(listed(text), "n1,n2", text);
  }
  equal(["n1,n99", "n[1-2],site=ams1", "n1 ams", listText(["n1"])].map(listed), ["n1", "n1", "n1", "n1"]);
  equal([...parse("r[1-2]-u[09-10]", isName).names], ["r1-u09", "r1-u10", "r2-u09", "r2-u10"]);
  equal(["n[2-1]", "n[1-99999999999]", "n[1-999][1-999][1-999]", "n[1-"].map(listed), ["", "", "", ""]);
});

Deno.test("a name on the map keeps its end and stays within its width", () => {
  const context = { measureText: (text) => ({ width: text.length }) };
  equal(["r07", "hall-2-rack-07"].map((name) => shortenedToFit(context, name, 6)), ["r07", "…ck-07"]);
});

Deno.test("with the switch to UTC, times are shown and read in UTC", () => {
  const at = Date.parse("2020-12-25T22:49Z");
  zone.isUtc = true;
  const seen = [
    dateTimeValue(at),
    parseDateTime("2020-12-25T22:49"),
    midnight(at),
    withLocalTimes("until 2020-12-25 22:49 UTC"),
  ];
  zone.isUtc = false;
  equal(seen, ["2020-12-25T22:49", at, Date.parse("2020-12-25"), "until Fri 25 Dec 2020 22:49"]);
});

Deno.test("a duration is read as people write it, and as it is written for the command line", () => {
  equal(["", " 10 MIN ", "1h30m", "1.5d"].map(parseDuration_ms), [undefined, 600_000, 5_400_000, 129_600_000]);
  for (const text of ["10", "-1s", "soon", "1h x"]) throws(() => parseDuration_ms(text), /is no duration/);
  for (let ms = 500; ms < 1e9; ms *= 6) equal(parseDuration_ms(durationText(ms)), ms);
});

Deno.test("labels are pairs", () => {
  equal(parseLabels("rack = 7, gpu=h100 spare="), { rack: "7", gpu: "h100", spare: "" });
  throws(() => parseLabels("rack"), /is no label/);
});

Deno.test("a payload passes through the form unchanged", () => {
  const payload = { text: "007", number: 5, boolean: true, list: ["a, b", "c"], json: [{ name: "A" }] };
  const kind = { fields: Object.keys(payload).map((name) => ({ name, type: name })) };
  equal(payloadOf(kind, formValuesOf(payload)), payload);
});

Deno.test("a command line quotes what a shell would interpret", () => {
  equal(
    commandLine({ version: "0.2.0", why: "it's $late", nodes: ["a", "b"], canary: "1", soak_ms: 600_000 }),
    "better-compute rollouts upgrade 0.2.0 --why 'it'\\''s $late' --canary 1 --soak 10m --node a,b",
  );
});

const GIB = 2 ** 30;

Deno.test("sizes and rates are read as people write them, and as they are written for the command line", () => {
  equal(["", "2", "512 mib", "1.5G", "500GB", "7B"].map((one) => parseBytes(one)), [
    undefined,
    2 * GIB,
    GIB / 2,
    1.5 * GIB,
    5e11,
    7,
  ]);
  equal(["100", "1.5 Gbit/s", "64kbit"].map(parseBitRate), [1e8, 1.5e9, 64e3]);
  for (const text of ["-1", "1,5G", "GiB", "1e3"]) throws(() => parseBytes(text), /is no size/);
  throws(() => parseBitRate("100MB"), /is no bandwidth/);
  for (let value = 1; value < 1e15; value *= 20) {
    equal([parseBytes(exactSize(value)), parseBitRate(exactRate(value))], [value, value]);
  }
});

Deno.test("the command of a create quotes its keys and pipes its user data", () => {
  const typed = { name: "a", image: "d", volumes: "1 GiB 2", ssh_keys: " k it's\r\n\r\nl\n", user_data: "grün $x" };
  equal(
    instanceCommand("create", "a", createBody({ ...typed, dedicated: false, owner: " " })),
    "printf %s 'grün $x' | better-compute instances create a --image d --volume 1GiB --volume 2GiB " +
      "--ssh-key 'k it'\\''s' --ssh-key l --user-data -",
  );
});

Deno.test("the command of a create names its booking", () => {
  equal(
    instanceCommand("create", "a", createBody({ image: "d", booking_id: "0199c2f4" })),
    "better-compute instances create a --image d --booking 0199c2f4",
  );
});

Deno.test("the command of a create names its ISO files and what is switched off, and never its password", () => {
  const typed = { isos: ["", "v"], tpm: "off", secure_boot: "", timezone: " Asia/Tokyo ", password: "Secret-1" };
  equal(
    instanceCommand("create", "a", createBody(typed)),
    "better-compute instances create a --iso '' --iso v --timezone Asia/Tokyo --no-tpm --password-file FILE",
  );
});

Deno.test("the command of a change turns freezing on, and allows a new plan its restart", () => {
  equal(instanceCommand("set", "a", { freeze: true }), "better-compute instances set a --freeze");
  equal(
    instanceCommand("set", "a", { plan: "large", restart_if_needed: true }),
    "better-compute instances set a --plan large --restart",
  );
});

Deno.test("a change sends only what was changed", () => {
  const volumes = [{ volume_id: "v1", size_bytes: GIB + 512 }, { volume_id: "v2", size_bytes: GIB }];
  const instance = {
    vcpus: 1,
    memory_bytes: GIB,
    disk_bytes: 5e9,
    disk_iops: 9,
    allow: ["tcp/80"],
    deny_out: [],
    volumes,
  };
  const typed = formValuesOfInstance(instance);
  equal(changeBody(instance, typed), {});
  equal(
    changeBody(instance, { ...typed, vcpus: "", disk_iops: "", allow: "", "size of v1": "3", "remove v2": true }),
    { disk_iops: 0, allow: [], grow_volumes: { v1: 3 * GIB }, remove_volumes: ["v2"] },
  );
});

const hostsIn = (count, rack) =>
  Array.from(
    { length: count },
    (_, index) => ({ node_id: `h${index}`, rack: rack(index), total: { vcpus: 8 }, free: { vcpus: 2 } }),
  );
const columnsOf = (hosts) => groupsOf(hosts, "vcpus", () => "lab").flatMap(({ columns }) => columns);

Deno.test("above 300 hosts a column is a rack, and hosts without one still have columns", () => {
  const rack = (index) => String(index % 10);
  equal(columnsOf(hostsIn(300, rack)).length, 300);
  const [first, ...others] = columnsOf(hostsIn(310, rack));
  equal([first.find, first.total, first.used, others.length], ["rack=0", 248, 186, 9]);
  equal(columnsOf(hostsIn(301, () => "")).map(({ hosts }) => hosts.length), [...Array(7).fill(40), 21]);
});

Deno.test("columns are wide for a few hosts, and narrow on a phone", () => {
  const width = (count, place) => columnSize(groupsOf(hostsIn(count, () => ""), "vcpus", () => ""), place).width;
  equal([
    width(3, { width: 1376, height: 300 }),
    width(300, { width: 1376, height: 300 }),
    width(300, { width: 358, height: 280 }),
  ], [96, 12, 3]);
});

Deno.test("one broken instance among thousands keeps a slab that can be seen", () => {
  const guests = Array.from({ length: 5_000 }, (_, index) => ({ vcpus: 1, isBroken: index === 7 }));
  const slabs = slabsOf(guests, "vcpus", 100, ({ isBroken }) => isBroken ? "broken" : "usual");
  equal(slabs.at(-1), { top: 103, kind: "broken", instances: [guests[7]] });
  equal(slabs.flatMap(({ instances }) => instances).length, guests.length);
});

const HOUR = 3_600_000;
const hold = (from, until, ...device_ids) => ({ from: from * HOUR, until: until * HOUR, device_ids });

Deno.test("the free GPUs of a calendar are those that a count at each hour finds", () => {
  let seed = 1;
  const dice = (sides) => (seed = seed * 48271 % 2147483647) % sides, lanes = ["a", "b", "c", "d"];
  const some = () => [...lanes, "hidden"].filter(() => dice(3) === 0), hours = [...Array(24).keys()];
  for (let round = 0; round < 200; round++) {
    const now = dice(24) * HOUR;
    const nodes = [0, 1].map(() => ({
      lanes,
      closed: new Set(dice(2) ? some() : []),
      holds: [0, 1, 2, 3].map(() => dice(26) - 4).map((from) => hold(from, from + 1 + dice(8), ...some())),
    }));
    const free = ({ closed, holds }, at) =>
      lanes.filter((id) =>
        !(at >= now && closed.has(id)) &&
        !holds.some(({ from, until, device_ids }) => from <= at && at < until && device_ids.includes(id))
      ).length;
    const steps = nodes.map((node) => freeSteps(node, now)), day = { from: 0, until: 24 * HOUR };
    const sums = hours.map((hour) => free(nodes[0], hour * HOUR) + free(nodes[1], hour * HOUR));
    equal(leastFree(steps, day, 24), sums);
    equal(leastFree(steps, day, 2), [Math.min(...sums.slice(0, 12)), Math.min(...sums.slice(12))]);
    const first = [...Array(40).keys()].map((hour) => now + hour * HOUR).find((at) => free(nodes[0], at) === 4);
    equal(firstFree(steps[0], 4, now), first ?? Infinity);
  }
});

Deno.test("a gap of minutes between two bookings is not announced as free", () => {
  const node = { lanes: ["a"], closed: new Set(), holds: [hold(0, 2, "a"), hold(2.5, 4, "a")] };
  equal(firstFree(freeSteps(node, 0), 1, 0), 4 * HOUR);
});

Deno.test("neighbouring lanes make one bar", () => {
  equal(laneRunsOf(["a", "b", "c", "d"], ["d", "a", "b", "gone"]), [[0, 2], [3, 1]]);
});

Deno.test("a booking that moves keeps its length, and its command says the same", () => {
  const typed = { gpus: "8", ends_at: dateTimeValue(5 * HOUR), owner: " it's ", node_ids: "a, b", memory_bytes: "64" };
  const body = bookingBody(typed), times = movedTimes(body, "1970-01-02T00:00:00.000Z", HOUR + 20_000);
  equal(
    bookingCommand(["create"], { ...body, ...times }),
    "better-compute bookings create --gpus 8 --from 1970-01-02T00:00:00Z --until 1970-01-02T03:59:00Z " +
      "--owner 'it'\\''s' --memory 64GiB --node a --node b",
  );
  throws(() => bookingBody({ gpus: "8" }), /until when/);
  throws(() => bookingBody({ ...typed, ends_at: "20266-01-01T00:00" }), /check its year/);
});

const onScreen = (written) => renderTerminal(written).map(({ text }) => text).join("");

Deno.test("output is shown as a terminal shows it", () => {
  const cases = {
    "10%\r50%\r100%\n": "100%",
    "waiting\rok\r\n": "okiting",
    "waiting\r\x1b[Kok": "ok",
    "a: 1\nb: 1\n\x1b[2Aa: 2\n\x1b[1Bend": "a: 2\nb: 1\nend",
    "ab\bc\x07\t😀": "ac\t😀",
    "\x1b]8;;http://a.test\x1b\\<b>\x1b]0;title\x07\x1b(B\x1b[?25l\x1b[3": "<b>",
    "\x1b[8mnot hidden\x1b[2J": "not hidden",
  };
  for (const [written, shown] of Object.entries(cases)) equal(onScreen(written), shown);
  const [green, plain] = renderTerminal("\x1b[1;38;5;2mok\x1b[m!");
  equal([green.style.color.includes("#7ec98f"), green.style.fontWeight, plain.style.color], [true, "bold", ""]);
});

Deno.test("no output is shown with a control character, or much longer than it is", () => {
  const parts = [..."\x1b\r\n\b\x07\x9b[];:09mKACGa", "\x1b[", "\x1b[999999999C", "\x1b[38;2", "\x1b[48;5;999m"];
  let seed = 1;
  const draw = () => parts[(seed = seed * 48_271 % 2_147_483_647) % parts.length];
  for (let round = 0; round < 1_000; round++) {
    const written = Array.from({ length: 40 }, draw).join(""), shown = onScreen(written);
    equal([/(?!\n)\p{Cc}/u.test(shown), shown.length <= 2 * written.length + 200], [false, true], written);
  }
});

Deno.test("the nodes of a run are folded, or counted", () => {
  equal(nodesInBrief(["node-10", "node-8", "node-9", "node-12", "db"], 5), "db, node-[8-10,12]");
  equal(nodesInBrief(["u08.r1", "u09.r1", "u10.r1"], 3), "u[08-10].r1");
  equal(nodesInBrief(["a", "b"], 1_668), "1,668 nodes");
});

Deno.test("amounts add up exactly", () => {
  equal(sum(["0.10", "0.20"]), "0.30");
  equal(sum(["9007199254.740993", "0.000001"]), "9007199254.740994");
  equal(sum(["-2.50", "0.000052"]), "-2.499948");
  equal(sum(["-0.25", "0.25"]), "0.00");
});

Deno.test("a title stays text in a spreadsheet", () => {
  const cells = {
    "=1+1": "'=1+1",
    " @x": "' @x",
    "a;-2": "a;'-2",
    "007": "'007",
    "1-2": "'1-2",
    'a "b", c': 'a ""b"", c',
  };
  for (const [title, cell] of Object.entries({ ...cells, "web-1": "web-1" })) equal(textCell(title), `"${cell}"`);
});

Deno.test("only what looks like a public key may be sent", () => {
  const key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5 me";
  for (const text of [key, key.replace(" ", "\r\n"), "---- BEGIN SSH2 PUBLIC KEY ----"]) equal(keyProblem(text), "");
  for (const secret of ["-----BEGIN RSA\nPRIVATE KEY-----", "b3BlbnNzaC1rZXktdjEAAAAA", "PuTTY-User-Key-File-3:"]) {
    equal(keyProblem(`${key}\n${secret}`), PRIVATE_KEY);
  }
  equal(keyProblem("MIIEowIBAAKCAQEA").startsWith("This is not a public key"), true);
  const utf16 = Uint16Array.from(`\ufeff${key}`, (one) => one.charCodeAt(0));
  equal(keyText(utf16.buffer), key);
});

Deno.test("firewall rules come back from the editor as they went in", () => {
  const services = ["tcp/22", "tcp/8000-8100", "udp/53", "tcp", "udp", "icmp", "all"];
  const sources = ["", "@203.0.113.0/24", "@0.0.0.0/0", "@2001:db8::/32", "@::/0"];
  let seed = 1;
  const pick = (list) => list[(seed = seed * 48_271 % 2_147_483_647) % list.length];
  for (let round = 0; round < 200; round++) {
    const rules = [...new Set(Array.from({ length: round % 9 }, () => pick(services) + pick(sources)))];
    equal(rulesOf(draftOf(rules)).map(({ rule }) => rule).sort(), rules.sort());
  }
});

Deno.test("a mistyped firewall rule is refused, and never opens more", () => {
  const typed = (ports, sources = "") => rulesOf([{ protocol: "tcp", ports, sources, description: "" }]);
  equal(typed("080, 90 – 99").map(({ rule }) => rule), ["tcp/80", "tcp/90-99"]);
  for (const ports of ["", " , ", "0", "65536", "9-1", "1-2-3", "ssh", "22@::/0"]) throws(() => typed(ports), /port/);
  for (const source of ["office", "1.2.3.4@", "/24"]) throws(() => typed("22", source), /not an IP address/);
  equal(["all", "tcp/1-99", "udp/22", "tcp/22@::1/128"].map((rule) => covers(rule, "tcp/22")), [
    true,
    true,
    false,
    false,
  ]);
  equal(ruleInWords("tcp/22@203.0.113.7/32"), "SSH (22) from 203.0.113.7");
});

Deno.test("amounts have the digits that their reader needs", () => {
  const amounts = ["1234.5", "1.005", "-1.005", "0.000039", "-0.000039", "0.00", "9007199254740.995"];
  equal(amounts.map((amount) => money(amount, "EUR")), [
    "€1,234.50",
    "€1.01",
    "-€1.01",
    "<\u00a0€0.01",
    "€0.00",
    "€0.00",
    "€9,007,199,254,741.00",
  ]);
  equal(["0.0075", "0.000125", "36"].map((price) => unitPrice(price, "EUR")), ["€0.0075", "€0.000125", "€36.00"]);
  equal(["0.010016", "0.000548"].map((price) => hourlyPrice(price, "EUR")), ["€0.01", "€0.00055"]);
});

Deno.test("an abuse report is read as it is written, and a time is never guessed", () => {
  const reports = {
    "203.0.113.7": ["203.0.113.7", "", ""],
    "203.0.113[.]7:25  2026-12-24 14:30": ["203.0.113.7", "25", "2026-12-24 14:30"],
    "192.0.2.10.33012": ["192.0.2.10", "33012", ""],
    "[2001:db8::1]:25": ["2001:db8::1", "25", ""],
    "2001:db8::1:25": ["2001:db8::1:25", "", ""],
  };
  for (const [text, parts] of Object.entries(reports)) equal(Object.values(parseReport(text) ?? {}), parts);
  for (const text of ["203.0.113", "203.0.113.256", "cafe", "52:54:00:00:00:01", ""]) equal(parseReport(text), null);
  for (
    const text of [
      "2026-12-24T14:30:00Z",
      "2026-12-24 14:30 UTC",
      "2026-12-24 09:30 -0500",
      "Thu, 24 Dec 2026 15:30:00 +0100",
    ]
  ) {
    equal(parseReportTime(text), Date.UTC(2026, 11, 24, 14, 30));
  }
  for (
    const text of ["2026-12-24", "2026-02-30 10:00", "2026-12-24 25:00", "2026-12-24 14:30 CST", "01/02/2026 10:00"]
  ) {
    throws(() => parseReportTime(text), /is not a time/);
  }
});
