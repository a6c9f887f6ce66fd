// Uses the types that openapi-typescript has generated. Prints what it saw as JSON.
import createClient from "openapi-fetch";
import type { paths } from "./api.js";

declare const process: { env: Record<string, string> };

function connect(token: string) {
  return createClient<paths>({ baseUrl: process.env.BETTER_COMPUTE_API, headers: { authorization: `Bearer ${token}` } });
}

const api = connect(process.env.BETTER_COMPUTE_TOKEN);
const create = () =>
  api.POST("/v1/instances", {
    params: { header: { "idempotency-key": "order-typescript" } },
    body: { name: "typescript", image: "demo" },
  });

const made = await create();
if (made.error) throw new Error(made.error.detail);
const again = await create();
const deleted = await api.DELETE("/v1/instances/{instance_id}", {
  params: { path: { instance_id: made.data.instance_id } },
});
const refusals = [
  await connect("wrong").GET("/v1/instances"),
  await api.GET("/v1/instances/{instance_id}", { params: { path: { instance_id: "nobody" } } }),
  await api.POST("/v1/instances", { body: { name: "x".repeat(5000), image: "demo" } }),
];
console.log(JSON.stringify({
  made: [made.data.instance_id, again.data?.instance_id, deleted.data?.instance_id],
  refusals: refusals.map(({ error }) => [error?.status, error?.reason]),
}));
