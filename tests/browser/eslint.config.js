// The rules for the dashboard's page and for the scripts that test it. tests/browser/lint runs them.

import js from "@eslint/js";
import globals from "globals";

/** Properties that parse a string as markup or as a style. */
const SINKS = [
  "innerHTML", "outerHTML", "insertAdjacentHTML", "setHTML", "setHTMLUnsafe", "parseHTMLUnsafe",
  "createContextualFragment", "parseFromString", "srcdoc", "write", "writeln", "cssText", "createPolicy",
];

export default [
  js.configs.recommended,
  {
    linterOptions: { reportUnusedDisableDirectives: "error" },
    rules: {
      eqeqeq: "error",
      "max-lines-per-function": ["error", 70],
      "no-eval": "error",
      "no-implied-eval": "error",
      "no-new-func": "error",
      "no-script-url": "error",
      "no-var": "error",
      "prefer-const": "error",
    },
  },
  {
    files: ["agent/**/*.js"],
    languageOptions: { globals: globals.browser },
    rules: {
      "no-console": "error",
      "no-restricted-properties": [
        "error",
        ...SINKS.map((property) => ({ property, message: "Users' text stays text: build elements with dom.js." })),
      ],
    },
  },
  {
    // These run in Node.js, and pass functions to the browser.
    files: ["tests/**/*.js"],
    languageOptions: { globals: { ...globals.node, ...globals.browser } },
  },
];
