// Lists the words and addresses of a CRM page that are split although they are at most `lineWidth` pixels wide.
// A hyphen or slash may end a line, except in an address. A longer address may break only at its separators.
(lineWidth) => {
  if (!document.querySelector("meta[name=htmx-config]")) return []; // a page of the console or of the plan's own site
  const SKIPPED = "pre, code, kbd, .mono, .secret, .hear, textarea, select, script, style";
  const ADDRESSES = /\S+@\S+\.\S+|https?:\/\/\S+|\+\d[\d /-]{6,20}\d/g;
  const WORDS = /[\p{Script=Latin}\p{Script=Cyrillic}\p{Script=Greek}\p{M}\p{N}]{2,}/gu;
  const HASH = /^[0-9a-f]{12,}$/i;
  const range = document.createRange();
  const found = new Set();

  // Text nodes that only <wbr> separates are one text.
  const runs = [];
  for (const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT); walker.nextNode(); ) {
    const node = walker.currentNode;
    if (node.previousSibling?.nodeName === "WBR" && runs.length) runs.at(-1).push(node);
    else runs.push([node]);
  }
  const place = (nodes, offset, isEnd) => {
    for (const node of nodes) {
      if (offset < node.length + isEnd) return [node, offset];
      offset -= node.length;
    }
  };
  for (const nodes of runs) {
    const parent = nodes[0].parentElement, text = nodes.map((node) => node.data).join("");
    if (!text.trim() || parent.closest(SKIPPED) || !parent.checkVisibility()) continue;
    if (parent.closest("thead")?.offsetWidth <= 1) continue; // for screen readers only
    for (const { 0: word, index } of [...text.matchAll(ADDRESSES), ...text.matchAll(WORDS)]) {
      range.setStart(...place(nodes, index, 0));
      range.setEnd(...place(nodes, index + word.length, 1));
      const boxes = [...range.getClientRects()].filter((box) => box.width > 0);
      const isSplit = boxes.some((box) => box.top > boxes[0].top + boxes[0].height / 2);
      const width = Math.round(boxes.reduce((sum, box) => sum + box.width, 0));
      const owner = parent.closest("[class]:not(.unbroken, .with-addresses)");
      if (isSplit && width <= lineWidth && !HASH.test(word)) found.add(`${word} (${width} px, in ${owner?.localName}.${owner?.className})`);
    }
  }
  return [...found];
}
