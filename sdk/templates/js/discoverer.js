// @ts-check
// A discoverer: sends a UDP probe to each address, and returns the devices that reply.

// @ts-expect-error The agent provides this module.
import { connect } from 'lictor:plugin/udp@1.2.0'

const schema = {
  type: 'object',
  required: ['addresses'],
  additionalProperties: false,
  properties: { addresses: { type: 'array', items: { type: 'string', description: 'host:port' } } },
}

export const about = {
  describe() {
    return {
      name: '{{name}}',
      version: '0.1.0',
      summary: 'Finds the devices that reply to a UDP probe.',
      configSchema: JSON.stringify(schema),
      wants: { network: ['the addresses to probe'], urls: [], directories: [], environment: [] },
    }
  },
}

export const discoverer = {
  /** @param {string} config */
  discover(config) {
    try {
      return JSON.parse(config).addresses.flatMap(probe)
    } catch (error) {
      // Throw a string if the search itself fails. The agent then keeps the services of earlier runs.
      const { payload, stack = '' } = Object(error)
      throw payload ? `could not send a probe: ${payload.val}` : `${error}\n${stack}`
    }
  },
}

/** @param {string} address */
function probe(address) {
  const socket = connect(address)
  socket.send(new TextEncoder().encode('hello'))
  try {
    const [, host, port] = socket.receive(1000).sender.match(/^\[?(.*?)\]?:(\d+)$/)
    // The ID must be the same in every run.
    return [{ id: address, name: '{{name}}', address: host, port: Number(port), tags: [], meta: [] }]
  } catch {
    return [] // A device that is off does not reply, and a closed port causes an error.
  } finally {
    socket[Object(Symbol).dispose ?? Symbol.for('dispose')]()
  }
}
