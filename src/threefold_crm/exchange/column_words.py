"""Reads a column name as a set of English terms, whatever its language, word order and spelling.

"Billing City", "billing_address_city", "Ciudad de facturación" and "Rechnungsort" all contain the terms "billing" and
"city". Compounds and technical names such as "estimatedclosedate" are split into known words. Pure.
"""

from __future__ import annotations

import re
import unicodedata
from functools import lru_cache
from typing import Final

UNKNOWN: Final = "?"  # the term for any other word
# Each line has a term and the words that mean it. Two terms with a plus are one word in other languages.
_VOCABULARY: Final = """
    name nom nombre naam nome namn navn nazwa
    full complete vollständiger complet completo volledige
    display anzeige angezeigter affichage mostrado visualizzato scherm exibido
    first given primeiro
    last letzte dernière última último laatste
    middle
    first+name forename vorname prénom voornaam fname förnamn fornavn etunimi imię jméno имя
    last+name surname nachname familienname zuname apellido apellidos achternaam cognome sobrenome lname efternamn
    last+name efternavn etternavn sukunimi nazwisko příjmení фамилия
    contact kontakt contacto contatto contato contacter contactar contattare contatar kontaktieren
    contact kontaktaufnahme benaderen kontakta kontaktować solicit disturb perturbe communication
    person persoon persona personne pessoa individual individuo einzelperson particulier privatperson
    lead prospect interessent
    customer client cliente kunde kunden klant partner partenaire parceiro
    potential potenzieller potentiel potencial potenziale potentiële
    company organization organisation org firma firmen unternehmen société entreprise empresa compañía organización
    company organização organizzazione companhia
    company azienda società bedrijf organisatie företag virksomhed yritys firmy společnost компания организация
    account konto compte cuenta conta relatie
    related associated parent verbundenes zugehöriges associée liée relacionada collegata gerelateerd
    deal opportunity verkaufschance affaire opportunité oportunidad opportunità oportunidade kans verkoopkans
    topic subject thema thème sujet rubrique tema onderwerp argomento tópico
    topic betreff objet asunto assunto oggetto
    product item article produkt artikel produit producto artículo prodotto articolo produto
    part teile pièce parte peça onderdeel
    email mail courriel correo messagerie epost sähköposti почта électronique electrónico elettronica
    phone telephone tel telefon teléfono telefoon telefone téléphonique telefónica telefoniche rufnummer puhelin
    phone телефон landline festnetz
    mobile cell mobil handy portable móvil mobiel mobiele cellulare celular gsm
    fax faxe telefax télécopie pager
    main primary haupt principal principale hoofd preferred default primär primäre primäres primaire primario
    work business office direct geschäftlich geschäft büro dienstlich arbeit bureau professionnel travail oficina
    work trabajo ufficio lavoro werk zakelijk escritório trabalho
    home personal personnel private privat domicile privé casa particular abitazione thuis residencial
    other alternate alternative secondary secondaire
    other additional weitere andere autre otro alternativo altro outro overige car
    address adresse adres dirección indirizzo endereço
    billing invoice rechnung facturation facturación fatturazione facturering factuur faturamento
    billing cobrança postadres
    shipping liefer versand livraison envío spedizione verzend entrega
    city town stadt ort ville ciudad città plaats stad cidade comune
    country land pays país paese nazione
    region regio região regione
    website homepage webseite websiten
    web
    site sitio sito
    link url lien enlace
    domain domäne domaine dominio
    industry branche sector secteur industria industrie settore setor
    employees employee mitarbeiter employés empleados dipendenti werknemers personeel colaboradores funcionários
    position function funktion fonction poste cargo functie puesto posizione stelle funzione
    title titre titel título titolo intitulé
    job
    language lang locale sprache langue idioma taal lingua
    owner besitzer inhaber verantwortlicher propriétaire propietario proprietario eigenaar salesperson verkäufer
    owner vertriebsmitarbeiter vendeur verkoper vendedor assigned zugewiesen assigné asignado assegnato toegewezen
    owner atribuído zugewiesene zugewiesener toegekende
    user benutzer utilisateur usuario utente gebruiker
    number nr nummer nummern numéro anzahl aantal
    code código codice
    id
    external externe externo esterno
    internal interne interna interno
    reference ref referenz referencia riferimento referentie
    category categ kategorie catégorie categoría
    description beschreibung descripción descrizione omschrijving beschrijving descrição
    type typ tipo soort label
    price preis prix precio prijs prezzo preço pris cena
    list listen liste lista listino catalogue catalogus
    unit einzel stück unitaire unitario
    sales sale selling verkauf vertrieb vente venta vendita vendite verkoop venda
    amount betrag montant importe importo bedrag cantidad omvang
    value wert valeur valor valore waarde
    revenue umsatz revenu recettes ingreso ricavi omzet receita
    estimated est expected planned gesch geschätzter geschätztes erwarteter erwartetes voraussichtliches estimé
    estimated estimée prévu prévue attendu espéré estimado estimada previsto prevista previsti esperado esperada
    estimated stimati stimata verwachte geschatte geplant
    actual tatsächlicher tatsächliches réel réelle real reales effettivi effettiva werkelijke
    currency währung devise moneda valuta moeda divisa
    close closing closed abschluss clôture fermeture cierre chiusura sluit sluiting afsluit fechamento
    close geschlossen afgesloten encerramento
    date datum fecha data time at zeit heure hora
    created creation erstellt erstellung créé creado creato creazione inserimento aangemaakt criado criação creación
    modified modification updated update geändert aktualisiert aktualisierung mise modifié modificación actualización
    modified modificato modifica aggiornamento gewijzigd aanpassing modificação atualização
    resolved gelöst résolu
    lost verlust perte pérdida perdita verlies perda
    reason grund motif raison motivo razón reden
    ticket case anfrage fall caso reclamo vraag ocorrência chamado
    priority priorität priorità priorité prioridad prioriteit prioridade
    activities aktivitäten activités actividades attività activiteiten atividades
    stage phase step stufe étape etapa fase stadium estágio
    pipeline
    status statut état estado stato
    deleted gelöscht supprimé eliminado eliminato verwijderd excluído
    is ist es has
    not dont never nicht kein keine ne pas non niet geen não nie ej inte rehusar
    no
    allow allowed permission zulassen erlaubt autoriser autorisé permitir permitido consentire consenti toestaan tillåt
    allow erwünscht gewünscht gestattet
    send senden envoyer enviar inviare invia verzenden receive erhalten recevoir recibir ricevere receber ontvangen
    send fazer empfangen
    call anruf anrufe anrufen appel appeler llamar llamada chiamare chiamate bellen gesprekken ligar telefonar chamada
    call dzwonić
    marketing werbung werbe newsletter mailing campaign mailen anschreiben publicité publicidad promotion promotional
    marketing advertising
    bulk mass massen masse masa massa masivo blocco bulksgewijs material materiale materialien message text
"""
_FILLER_WORDS: Final = (
    "a an the of for this to in do der des ein eine am d de du la le les l un une en vers del el una di della e uma da"
    " il jour em een van aan op c flag vuole opcao desea deseja souhaite mehr by via par per por"
)
_FILLERS: Final = frozenset(_FILLER_WORDS.split())
_WORD: Final = re.compile(r"[^\W\d_]+|\d+")
_MAX_LENGTH: Final = 80


def folded(name: str) -> str:
    """The letters and digits of a name, in lower case and without accents."""
    return "".join(filter(str.isalnum, unicodedata.normalize("NFKD", name[:200].casefold())))


_TERMS: Final = {
    folded(word): tuple(line.split()[0].split("+")) for line in _VOCABULARY.splitlines() for word in line.split()
}
_PARTS: Final = {word: meant for word, meant in _TERMS.items() if len(word) > 2 or word in ("id", "nr", "no", "is")}
_PARTS.update(dict.fromkeys(("of", "do", "der", "des"), ()))


def key_of(name: str) -> str:
    """A text that is equal for the translations of a name: its sorted terms, or its letters if a word is unknown."""
    return folded(name) if UNKNOWN in terms(name) else " ".join(sorted(terms(name)))


def words_of(name: str) -> list[str]:
    """The words and numbers of a name, folded. A capital letter starts a word."""
    name = re.sub("(?i)(?<=n)['\u2019](?=t\\b)|(?<=\\be)-", "", unicodedata.normalize("NFC", name[:200]))
    return list(map(folded, _WORD.findall(re.sub("(?<=[a-z])(?=[A-Z])", " ", name))))


@lru_cache(maxsize=4096)
def terms(name: str) -> frozenset[str]:
    """The terms and numbers of a name. "No" is "not" at the start, and "number" elsewhere."""
    if len(name) > _MAX_LENGTH:
        return frozenset({UNKNOWN})
    no = "not" if re.match(r"(?i)no(?!\.|[ _]?(?:of|de\b|tel|phone$))", name) else "number"
    found = (term for word in words_of(name) if word not in _FILLERS for term in _split(word))
    return frozenset(no if term == "no" else term for term in found)


def _split(word: str) -> tuple[str, ...]:
    """The terms of the fewest known words that make up a word. Each of them can end with an s."""
    if word in _TERMS or word.isdigit():
        return _TERMS.get(word, (word,))
    best: dict[int, tuple[str, ...]] = {0: ()}  # by the number of letters that are read
    for end in range(2, len(word) + 1):
        ways = [
            before + _PARTS[part]
            for start, before in best.items()
            for part in (word[start:end], word[start:end].removesuffix("s"))
            if part in _PARTS
        ]
        if ways:
            best[end] = min(ways, key=len)
    return best.get(len(word), (UNKNOWN,))
