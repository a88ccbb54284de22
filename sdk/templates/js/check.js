// @ts-check
// A health check: requests a URL, and passes if the status is 200.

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
      summary: 'Requests a URL, and passes if the status is 200.',
      configSchema: JSON.stringify(schema),
      wants: { network: [], urls: ['the URL to check'], directories: [], environment: [] },
    }
  },
}

export const check = {
  /** @param {string} config */
  run(config) {
    try {
      return request(JSON.parse(config).url)
    } catch (error) {
      // A failed or denied operation has a payload. Any other error is a bug, so show where it happened.
      const { payload, stack = '' } = Object(error)
      return { status: 'critical', output: String(payload?.val ?? payload ?? `${error}\n${stack}`), metrics: [] }
    }
  },
}

/** @param {string} url */
function request(url) {
  const { status, body } = send('GET', url, [], new Uint8Array(), 5000)
  return {
    status: status === 200 ? 'passing' : 'critical',
    output: `${url} answered with status ${status}`,
    metrics: [{ name: 'response_bytes', kind: 'gauge', value: body.length, labels: [] }],
  }
}
