// The access log, loaded from the edge: newest first, older entries on demand. The filters are in the URL.
(() => {
  "use strict";
  const { edge } = self.threefold;
  const { element } = edge;
  const form = document.querySelector("[data-audit]");
  const rows = document.querySelector("[data-entries]");
  const moreButton = document.querySelector("[data-more]");
  const errorMessage = document.querySelector("[data-audit-wrong]");
  const statusMessage = document.querySelector("[data-audit-said]");
  const actionLabels = Object.fromEntries(
    [...form.elements.what.options].map((option) => [option.value, option.textContent]),
  );
  const kindLabels = JSON.parse(form.dataset.kinds);
  const UUID_PATTERN = /[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}/gi;
  let nextCursor = null;
  let latestRequestId = 0;

  const createCell = (label, ...parts) => {
    const cell = element("td", label ? "" : "main-cell strong");
    if (label) cell.dataset.label = label;
    cell.append(...parts);
    return cell;
  };
  // Users have a page under /admin/people, other records under /records. Devices have no page.
  const recordUrl = ({ kind, record_id: record }) => (kind === "users" ? `/admin/people/${record}` : `/records/${kind}/${record}`);
  const describeApply = ({ action, rows: count, transaction }) => {
    const container = element("span", "bin-words");
    const link = element("a", "", action[0].toUpperCase() + action.slice(1));
    link.href = "/admin/take-back/applied";
    container.append(link, element("span", "muted small", `${count} ${Number(count) === 1 ? "row" : "rows"}, saved as transaction ${transaction}`));
    return container;
  };
  const describeRecord = (entry, names) => {
    const { kind, record_id: record } = entry;
    const kindLabel = kindLabels[kind] || kind;
    if (entry.what === "records.apply") return [describeApply(entry.detail)];
    if (!record) return kindLabel ? [kindLabel] : [];
    const container = element("span", "bin-words");
    if (kind === "devices") {
      container.append(element("span", "cut", entry.about || "A device"));
      if (entry.owner) container.append(element("span", "muted small", `Device of ${entry.owner}`));
      return [container];
    }
    const link = element("a", "cut", names[record] || `${record.slice(0, 8)}…`);
    link.href = recordUrl(entry);
    container.append(link, element("span", "muted small", kindLabel));
    return [container];
  };
  const renderRow = (entry, names) => {
    const row = element("tr");
    const deviceInfo = element("span", "bin-words");
    if (entry.device) deviceInfo.append(element("span", "cut", entry.device));
    if (entry.address) deviceInfo.append(element("span", "muted small", entry.address));
    row.append(
      createCell("", entry.name || (entry.what === "records.apply" && entry.detail.by) || (entry.user_id || entry.what === "signin-failed" ? "Unknown user" : "The system")),
      createCell("Action", actionLabels[entry.what] || entry.what),
      createCell("Record", ...describeRecord(entry, names)),
      createCell("Time", edge.time(entry.at, "full")),
      createCell("Device", ...(deviceInfo.childNodes.length ? [deviceInfo] : [])),
    );
    return row;
  };

  const readFilters = () => {
    const filters = new URLSearchParams();
    for (const name of ["user", "what"]) if (form.elements[name].value) filters.set(name, form.elements[name].value);
    // Days are in the reader's time zone; the last day is included.
    const [since, until] = ["since", "until"].map((name) => form.elements[name].value);
    if (since) filters.set("since", since);
    if (until) filters.set("until", until);
    const record = form.elements.record.value.trim();
    const ids = record.match(UUID_PATTERN);
    errorMessage.hidden = !record || Boolean(ids);
    if (ids) filters.set("record", ids.at(-1).toLowerCase());
    else if (record) {
      errorMessage.textContent = "Invalid record: paste its URL or its id.";
      return null;
    }
    return filters;
  };

  // The parameters for the edge: each day becomes the time at which it begins.
  const toRequestParams = (filters) => {
    const params = new URLSearchParams(filters);
    if (params.has("since")) params.set("since", new Date(`${params.get("since")}T00:00`).toISOString());
    if (params.has("until")) {
      const day = new Date(`${params.get("until")}T00:00`);
      day.setDate(day.getDate() + 1);
      params.set("until", day.toISOString());
    }
    return params;
  };

  const loadEntries = async (after = null) => {
    const filters = readFilters();
    if (!filters) return;
    history.replaceState(null, "", `${location.pathname}${filters.size ? `?${filters}` : ""}`);
    const requestId = ++latestRequestId;
    await edge.runAction(async () => {
      const page = await edge.get(`/connect/audit?${new URLSearchParams([...toRequestParams(filters), ["limit", "50"], ...(after ? [["after", after]] : [])])}`);
      const recordKeys = new Set(page.entries.filter((entry) => entry.record_id).map((entry) => `${entry.kind}:${entry.record_id}`));
      const names = recordKeys.size ? await edge.get(`/admin/audit/names?${new URLSearchParams([...recordKeys].map((id) => ["id", id]))}`).catch(() => ({})) : {};
      if (requestId !== latestRequestId) return; // the user has changed the filter since
      const newRows = page.entries.map((entry) => renderRow(entry, names));
      if (!after && !newRows.length) {
        const emptyRow = element("tr");
        emptyRow.append(Object.assign(element("td", "muted", "No entries found."), { colSpan: 5 }));
        newRows.push(emptyRow);
      }
      if (after) rows.append(...newRows);
      else rows.replaceChildren(...newRows);
      statusMessage.textContent = after ? `${page.entries.length} older entries` : "";
      nextCursor = page.next;
      moreButton.hidden = nextCursor === null;
      edge.refreshTimes();
    }, after ? moreButton : null);
  };

  form.addEventListener("change", () => loadEntries());
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    loadEntries();
  });
  moreButton.addEventListener("click", () => loadEntries(nextCursor));
  loadEntries();
})();
