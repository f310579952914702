// The ranking of the search. The weights are Sphinx's own, which a scorer has to repeat.
var Scorer = {
  // Specifications, pages for contributors and upgrade notes come after all other pages.
  score: ([page, , , , score]) =>
    /^(spec|contributing)\/|^changes$|-releases$/.test(page) ? score - 1000 : score,
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
};
