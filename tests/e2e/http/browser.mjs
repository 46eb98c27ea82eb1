// A headless Chromium for browser.py: each line that comes is the body of a function, and is answered by a line.
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';

const [packages, executablePath] = process.argv.slice(2);
const require = createRequire(`${packages}/`);
const browser = await require('playwright-core').chromium.launch({ executablePath, args: ['--no-proxy-server'] });
const page = await (await browser.newContext({ viewport: { width: 1200, height: 800 } })).newPage();
const errors = [];
page.setDefaultTimeout(60_000); // DEADLINE_S of tests/waiting.py
page.on('pageerror', (error) => errors.push(error.message));
page.on('dialog', (dialog) => (dialog.type() === 'beforeunload' ? dialog.accept() : errors.push(dialog.message()) && dialog.dismiss()));

async function violations() {
  await page.evaluate(require('axe-core').source);
  const found = await page.evaluate('axe.run({ preload: false })');
  return found.violations.map((it) => `${it.id}: ${it.nodes[0].html}`);
}

const AsyncFunction = violations.constructor;
for await (const line of createInterface({ input: process.stdin })) {
  const asked = new AsyncFunction('page', 'errors', 'violations', JSON.parse(line))(page, errors, violations);
  console.log(JSON.stringify(await asked.then((result) => ({ result }), (error) => ({ error: error.message }))));
}
await browser.close();
