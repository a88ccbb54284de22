// @ts-check
// A discoverer: requests a JSON list of devices from a gateway, and returns a service for each device.

// @ts-expect-error The agent provides this module.
import { send } from 'lictor:plugin/http@1.3.0'

const schema = {
  type: 'object',
  required: ['url'],
  additionalProperties: false,
  properties: { url: { type: 'string' } },
}

export const about = {
  describe() {
    return {
      name: '{{name}}',
      version: '0.1.0',
      summary: 'Reads the list of devices from a gateway.',
      configSchema: JSON.stringify(schema),
      wants: { network: [], urls: ['the URL of the list'], directories: [], environment: [] },
    }
  },
}

export const discoverer = {
  /** @param {string} config */
  discover(config) {
    try {
      return requestDevices(JSON.parse(config).url).map(toService)
    } catch (error) {
      // Throw a string if the search itself fails. The agent then keeps the services of earlier runs.
      const { payload, stack = '' } = Object(error)
      throw String(payload ?? `${error}\n${stack}`)
    }
  },
}

/** @param {string} url */
function requestDevices(url) {
  const { status, body } = send('GET', url, [], new Uint8Array(), 5000)
  if (status !== 200) throw `the gateway answered with status ${status}`
  return JSON.parse(new TextDecoder().decode(body))
}

/** @param {{ id: string, address: string, port: number }} device */
function toService({ id, address, port }) {
  // The ID must be the same in every run.
  return { id, name: '{{name}}', address, port, tags: [], meta: [] }
}
