// What programs do with the official JavaScript client. Arguments: its directory, a namespace with the pod "shell".
import assert from "node:assert/strict";
import { PassThrough } from "node:stream";
import { text } from "node:stream/consumers";

const [directory, namespace] = process.argv.slice(2);
const k8s = await import(`${directory}/node_modules/@kubernetes/client-node/dist/index.js`);
const config = new k8s.KubeConfig();
config.loadFromDefault();
const core = config.makeApiClient(k8s.CoreV1Api);
const name = "from-js";

const list = () => core.listNamespacedConfigMap({ namespace });
const informer = k8s.makeInformer(config, `/api/v1/namespaces/${namespace}/configmaps`, list);
const deleted = new Promise((resolve) => informer.on("delete", (map) => map.metadata.name === name && resolve(map)));
await informer.start();

await core.createNamespacedConfigMap({ namespace, body: { metadata: { name }, data: { a: "1" } } });
await core.patchNamespacedConfigMap({ namespace, name, body: [{ op: "add", path: "/data/b", value: "2" }] });
const applied = { apiVersion: "v1", kind: "ConfigMap", metadata: { name, namespace }, data: { c: "3" } };
const objects = k8s.KubernetesObjectApi.makeApiClient(config);
await objects.patch(applied, undefined, undefined, "js", true, k8s.PatchStrategy.ServerSideApply);
await core.deleteNamespacedConfigMap({ namespace, name });
assert.deepEqual((await deleted).data, { a: "1", b: "2", c: "3" });
await assert.rejects(core.readNamespacedConfigMap({ namespace, name }), { code: 404 });

assert.equal(await core.readNamespacedPodLog({ namespace, name: "shell" }), "started\n");
const output = new PassThrough();
const status = await new Promise((resolve) =>
  new k8s.Exec(config).exec(namespace, "shell", "main", ["echo", "hello"], output, null, null, false, resolve),
);
assert.equal(status.status, "Success");
assert.equal(await text(output.end()), "hello\n");
process.exit(0);
