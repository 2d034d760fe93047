// The import page: refuses a file over the size limit before it is sent, and shows that an upload is in progress.
(() => {
  "use strict";
  document.addEventListener(
    "change",
    (event) => {
      const input = event.target;
      if (input.id !== "import-file") return;
      const tooLarge = input.files.length > 0 && input.files[0].size > Number(input.dataset.maxBytes);
      document.getElementById("import-too-large").hidden = !tooLarge;
      if (tooLarge) input.value = "";
      else if (input.files.length > 0) input.form.requestSubmit();
    },
    true,
  );
})();
