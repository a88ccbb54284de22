// ESLint's recommended rules. `run` copies this file next to the installed packages.
import js from '@eslint/js';
import globals from 'globals';

export default [
  js.configs.recommended,
  { languageOptions: { globals: { ...globals.browser, ...globals.node } } },
  // TypeScript checks these names against lictor.d.ts.
  { files: ['sdk/templates/script/*.js'], rules: { 'no-undef': 'off' } },
];
