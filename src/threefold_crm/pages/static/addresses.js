// Keeps e-mail addresses, URLs and telephone numbers in one piece, in all texts of a page. One that is longer than its
// line breaks at a separator. CSS has no rule for either. The text itself is unchanged, so a copy is exact.
(() => {
  "use strict";
  const SKIPPED = ".unbroken, .cut, .hear, .mention-list, pre, textarea, select, datalist, script, style, noscript, svg";
  const HAS_ADDRESS = /[\p{L}\p{N}]@[\p{L}\p{N}]|:\/\/|[\p{L}\p{N}]\.\p{L}{2}|[+0(]\d/u; // host and file names too
  const PARTS = /(?<!\S)((?:\(?[+0]\d|\(\d{3}\))[\d ()/-]{5,20}\d(?!\w)|\S+)/u; // a telephone number with its spaces, or a word
  const IS_ADDRESS = /[\p{L}\p{N}]@[\p{L}\p{N}]|:\/\/|[\p{L}\p{N}]\.\p{L}{2}|^(\(?[+0]\d|\(\d{3}\))[\d ()/-]{6}/u;
  const BREAKS = /(?<=[^@./_?&])(?=[@./_?&][^@./_?&])|(?<=\/\/)/; // before a separator, so that no line ends like a sentence

  const span = (className, children) => {
    const element = Object.assign(document.createElement("span"), { className });
    for (const child of children) element.append(child);
    return element;
  };
  const unbroken = (address) => span("unbroken", address.split(BREAKS).flatMap((piece, index) => (index ? [document.createElement("wbr"), piece] : piece)));

  const mark = (node) => {
    const parts = node.data.split(PARTS).filter(Boolean);
    if (!parts.some((part) => IS_ADDRESS.test(part))) return;
    const marked = span("with-addresses", parts.map((part) => (IS_ADDRESS.test(part) ? unbroken(part) : part)));
    marked.normalize();
    node.replaceWith(marked); // one element, because the parent may be a flex container
  };

  const markAll = (root) => {
    const texts = root.nodeType === Node.TEXT_NODE ? [root] : [];
    for (const walker = document.createTreeWalker(root, NodeFilter.SHOW_TEXT); walker.nextNode(); ) texts.push(walker.currentNode);
    for (const node of texts) if (node.isConnected && HAS_ADDRESS.test(node.data) && !node.parentElement.closest(SKIPPED)) mark(node);
  };

  const markAdded = (changes) => {
    for (const { addedNodes } of changes) addedNodes.forEach(markAll);
    observer.takeRecords(); // this script's own changes
  };
  const observer = new MutationObserver(markAdded);
  markAll(document.body);
  observer.observe(document.body, { childList: true, subtree: true });
  document.addEventListener("htmx:afterSwap", () => markAdded(observer.takeRecords())); // before sse.js measures the region
})();
