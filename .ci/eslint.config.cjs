// This is CommonJS, because only require() finds the packages of .ci/lint through NODE_PATH.
const js = require('@eslint/js');
const globals = require('globals');

const page = ['src/server/http/ui/**'];

module.exports = [
  js.configs.recommended,
  { files: page, languageOptions: { globals: globals.browser } },
  { ignores: page, languageOptions: { globals: globals.nodeBuiltin } },
];
