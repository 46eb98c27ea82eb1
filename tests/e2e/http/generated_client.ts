// Uses the types that are generated from /openapi.json. test_openapi.py compiles it, and nothing runs it.
import createClient from "openapi-fetch";
import type { paths } from "./api";

const client = createClient<paths>();

const written = await client.PUT("/v1/kv/{key}", {
  params: { path: { key: "color" }, query: { ttl: "1h" }, header: { "If-Match": '"1"' } },
  body: "blue",
});
export const token: string = written.data ? written.data.token : written.error.code;

const counted = await client.POST("/v1/rpc/kv.incr", { body: { key: "visits" } });
export const visits: number | undefined = counted.data?.value;

const read = await client.POST("/v1/rpc/kv.mget", { body: { keys: ["color"] } });
export const versions = read.data?.items.map((item) => ("missing" in item ? null : item.version));

const members = await client.GET("/v1/members");
export const names: string[] | undefined = members.data?.map((member) => member.name);
// @ts-expect-error: a member has no such field
members.data?.map((member) => member.color);
