// Makes the component: `node build.mjs`. Random numbers and clocks stay; what this plugin does not use is left out.
import { componentize } from '@bytecodealliance/componentize-js'
import { writeFile } from 'node:fs/promises'

const { component } = await componentize({
  sourcePath: '{{kind}}.js',
  witPath: 'wit',
  worldName: '{{world}}',
  disableFeatures: ['http', 'fetch-event'],
})
await writeFile('{{name}}.wasm', component)
