// JSON formatting and line diffs.

const CONTEXT_LINES = 3;
const LCS_CELLS_MAX = 4_000_000;

/** Return why `text` is not valid JSON, or null if it is. */
export function jsonError(text) {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return error.message;
  }
}

/** Only objects and arrays count, since any number would also be valid JSON. */
export const isJson = (text) => /^\s*[[{]/.test(text ?? "") && !jsonError(text);

/** Indent valid JSON token by token. JSON.stringify would round numbers and reorder names. */
export function formatJson(text) {
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, 40))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\[\s*\]|\{\s*\}|[[\]{},:]|\s+/g, (token) => {
    if (token[0] === '"') return token;
    if (token === "{" || token === "[") return depth++, token + newline();
    if (token === "}" || token === "]") return depth--, newline() + token;
    return token === "," ? token + newline() : token === ":" ? ": " : token.replace(/\s/g, "");
  }) + (text.endsWith("\n") ? "\n" : "");
}

/** Return the changed lines with context, each starting with "-", "+" or " ", or "…" for a gap. */
export function diffLines(before, after) {
  const [a, b] = [before.split("\n"), after.split("\n")];
  let [start, n, m] = [0, a.length, b.length];
  while (start < n && start < m && a[start] === b[start]) start++;
  while (n > start && m > start && a[n - 1] === b[m - 1]) n--, m--;
  // lcs[i][j] is the length of the longest common subsequence of the remaining lines.
  const isSmall = (n - start) * (m - start) <= LCS_CELLS_MAX;
  const lcs = Array.from({ length: isSmall ? n - start + 1 : 0 }, () => new Uint16Array(m - start + 1));
  const common = (i, j) => lcs[i - start]?.[j - start] ?? 0;
  for (let i = n - 1; isSmall && i >= start; i--) {
    for (let j = m - 1; j >= start; j--) lcs[i - start][j - start] = a[i] === b[j] ? common(i + 1, j + 1) + 1 : Math.max(common(i + 1, j), common(i, j + 1));
  }
  const lines = a.slice(0, start).map((line) => ` ${line}`);
  for (let i = start, j = start; i < a.length || j < m; ) {
    if (i < n && j < m ? a[i] === b[j] : i >= n && j >= m) lines.push(` ${a[i++]}`), j++;
    else if (i < n && (j >= m || common(i + 1, j) >= common(i, j + 1))) lines.push(`-${a[i++]}`);
    else lines.push(`+${b[j++]}`);
  }
  const isNear = (at) => lines.slice(Math.max(0, at - CONTEXT_LINES), at + CONTEXT_LINES + 1).some((line) => line[0] !== " ");
  return lines.flatMap((line, at) => (isNear(at) ? line : at && !isNear(at - 1) ? [] : "…"));
}
