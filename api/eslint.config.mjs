// `make test` checks the console with ESLint's recommended rules.

import { createRequire } from "node:module";

// The packages are installed outside of the tree, where only `require` looks: see NODE_PATH.
const require = createRequire(import.meta.url);

export default [
  { ignores: ["console/vendor/"] },
  require("@eslint/js").configs.recommended,
  {
    languageOptions: { globals: require("globals").browser },
    rules: {
      "eqeqeq": "error",
      "prefer-const": "error",
      // Users' text must stay text.
      "no-restricted-syntax": ["error", "Identifier[name=/innerHTML|outerHTML|InnerHTML|insertAdjacentHTML/]", "TemplateElement[value.raw=/InnerHTML/]"],
    },
  },
];
