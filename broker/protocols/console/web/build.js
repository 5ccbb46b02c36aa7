// Builds the assets in ../dist, which the server embeds. With --check, verifies that they match the source.

import console from "node:console";
import { mkdir, readFile, writeFile } from "node:fs/promises";
import process from "node:process";
import { fileURLToPath, URL } from "node:url";
import { gzipSync } from "node:zlib";

import { build } from "esbuild";

const COMPRESSED_BYTES_MAX = 200_000;
const here = new URL(".", import.meta.url);
const dist = new URL("../dist/", here);
const read = (path) => readFile(new URL(path, here), "utf8");

async function bundle() {
  const { outputFiles } = await build({
    absWorkingDir: fileURLToPath(here),
    entryPoints: [
      { in: "src/main.tsx", out: "console" },
      { in: "src/styles/index.css", out: "console" },
    ],
    outdir: "out",
    bundle: true,
    minify: true,
    write: false,
    lineLimit: 500,
    target: ["chrome123", "firefox135", "safari18.4"],
    banner: {
      js: "/*! Generated from broker/protocols/console/web. The bundled libraries' licenses are in LICENSES.txt. */",
    },
  });
  const output = (ending) => outputFiles.find((file) => file.path.endsWith(ending)).text;
  return { "console.js": output(".js"), "console.css": output(".css") };
}

async function licenses() {
  const { dependencies } = JSON.parse(await read("package.json"));
  const notices = Object.entries(dependencies).map(
    async ([name, version]) =>
      `${name} ${version}\n\n${(await read(`node_modules/${name}/LICENSE`)).trim()}\n`,
  );
  return (await Promise.all(notices)).join("\n\n").replaceAll("\r\n", "\n");
}

const assets = {
  ...(await bundle()),
  "index.html": await read("src/index.html"),
  "icon.svg": await read("src/icon.svg"),
  "LICENSES.txt": await licenses(),
};

await mkdir(dist, { recursive: true });
for (const [name, text] of Object.entries(assets)) {
  const file = new URL(name, dist);
  if (!process.argv.includes("--check")) {
    await writeFile(file, text);
  } else if (text !== (await readFile(file, "utf8").catch(() => null))) {
    console.error(
      `broker/protocols/console/dist/${name} does not match its source: run "npm run build" and commit it`,
    );
    process.exitCode = 1;
  }
}

const compressed = Object.values(assets).reduce((sum, text) => sum + gzipSync(text).length, 0);
console.log(`${compressed} bytes with gzip, of at most ${COMPRESSED_BYTES_MAX}`);
if (compressed > COMPRESSED_BYTES_MAX) process.exitCode = 1;
