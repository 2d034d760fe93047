// At the console's address without a link: opens the link that this browser has used last (console.js).
const link = localStorage.getItem("link");
if (link) location.replace(link);
