// A provider of OpenID Connect for tests: node provider.mjs PACKAGE_DIR PORT CONSOLE_URL
//
// Its login page has a link for each person. The ID tokens of two of them are changed and signed again.

import { generateKeyPairSync, sign } from "node:crypto";
import { createRequire } from "node:module";

const [packages, port, consoleUrl] = process.argv.slice(2);
const { Provider } = await import(createRequire(`${packages}/`).resolve("oidc-provider"));
const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });

const PEOPLE = {
  ada: { groups: ["staff", "storage"] },
  vic: { groups: ["staff"] },
  guest: { groups: ["visitors"] },
  stranger: { groups: ["storage"], changes: { aud: "another-client" } },
  late: { groups: ["storage"], changes: { exp: Math.floor(Date.now() / 1000) - 3600 } },
};

const provider = new Provider(`http://localhost:${port}`, {
  clients: [{ client_id: "spline", client_secret: "s3cret", redirect_uris: [consoleUrl] }],
  jwks: { keys: [privateKey.export({ format: "jwk" })] },
  claims: { email: ["email"], groups: ["groups"], profile: [] },
  conformIdTokenClaims: false,
  features: { devInteractions: { enabled: false } },
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, email: `${sub}@example.com`, groups: PEOPLE[sub].groups }) }),
});

async function logIn(context) {
  const accountId = context.query.who;
  if (!accountId) return void (context.body = Object.keys(PEOPLE).map((who) => `<a href="?who=${who}">${who}</a>`).join(" "));

  const grant = new provider.Grant({ accountId, clientId: "spline" });
  grant.addOIDCScope("openid email profile groups");
  const result = { login: { accountId }, consent: { grantId: await grant.save() } };
  context.redirect(await provider.interactionResult(context.req, context.res, result));
}

function changed(token) {
  const [header, payload] = token.split(".");
  const claims = JSON.parse(Buffer.from(payload, "base64url"));
  const { changes } = PEOPLE[claims.sub];
  if (!changes) return token;
  const signed = `${header}.${Buffer.from(JSON.stringify({ ...claims, ...changes })).toString("base64url")}`;
  return `${signed}.${sign("sha256", Buffer.from(signed), privateKey).toString("base64url")}`;
}

provider.use(async (context, next) => {
  if (context.path.startsWith("/interaction/")) return logIn(context);
  await next();
  if (context.body?.id_token) context.body.id_token = changed(context.body.id_token);
});
provider.listen(Number(port), "127.0.0.1");
