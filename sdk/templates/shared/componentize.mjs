// @ts-check
// Turns the WebAssembly module core.wasm into the plugin's component, as `wasm-tools component embed` and
// `wasm-tools component new` do.

// @ts-expect-error `npm install` provides this module.
import { componentEmbed, componentNew, preview1AdapterReactorPath } from '@bytecodealliance/jco'
// @ts-expect-error Node provides this module.
import { readFile, realpath, writeFile } from 'node:fs/promises'

async function componentize() {
  const witPath = await realpath('wit')
  const module = await componentEmbed({ binary: await readFile('core.wasm'), witPath, world: '{{world}}' })
  const adapter = await readFile(preview1AdapterReactorPath())
  await writeFile('{{name}}.wasm', await componentNew(module, [['wasi_snapshot_preview1', adapter]]))
}

componentize()
