"""Model-written word lists for `terms.py`. Languages are named after their Snowball stemmers."""

# Stop words weigh little in a query, and identify the language of Latin-script text. On a tie, the first language wins.
STOP_WORDS = {
    "english": """a about after all also am an and any are as at be been before being both but by can could d did do does
        doing for from had has have having he her here hers him his how i if in into is it its just ll m me might my of on or
        our re s shall she should so some such t than that the their them then there these they this those to us ve very was
        we were what when where which while who whom whose why will with would you your""",
    "german": """aber als am an auch auf aus bei bin bist darf das dass dein deine dem den der des die diese du ein eine einem
        einen einer er es für gegen gern gibt habe haben hast hat hatte ich ihr ihre im in ins ist kann kein keine man mein
        meine meinem meinen meiner meines mich mir mit muss nach nicht noch oder schon sehr sein seine seit sich sie sind so
        soll um und uns unser unsere unter viel viele vom von vor wann war waren warum was welche welchem welchen welcher
        welches wem wen wenn wer werden wie wir wird wo wofür woher wohin wurde wurden zu zum zur über""",
    "spanish": """a al como con cuál cuáles cuándo cuánto cuántos cómo de del dónde el ella en era es estoy está fue ha hay he la
        las le lo los me mi mis muy no o para pero por que quién qué se son soy su sus tengo tiene tu un una y yo""",
    "french": """a ai au aux avec c ce cette combien comment d dans de des du elle en est et il j je l la le les m ma me mes moi
        mon n ne nous on ont ou où par pas pour pourquoi qu quand que quel quelle quelles quels qui quoi s sa se ses son sont
        suis sur tu un une vous à était""",
    "italian": """a ai al alla che chi come con cosa da dei del della di dove e gli ha ho i il in io l la le lo ma mi mia miei
        mio nel nella non per perché qual quale quali quando quanti quanto si sono su sua suo un una è""",
    "portuguese": """a ao as com como da das de do dos e ela ele em está eu foi me meu meus minha na no não o onde os para por
        quais qual quando quanto que quem se seu sou sua são tem tenho um uma você é""",
    "dutch": """aan als ben bij dat de die een en er heb heeft het hij hoe hoeveel ik in is je met mij mijn naar niet of om ook
        op te uit van voor waar waarom wanneer was wat we welk welke wie ze zijn""",
    "swedish": """att av de den det du en ett från för han har hon hur i inte jag med mig min mina mitt när och om på som till
        vad var varför vem vi vilka vilken vilket är""",
    "danish": """af at de den der det du en er et for fra han har hun hvad hvem hvilke hvilken hvor hvordan hvornår i ikke jeg
        med mig min mit og om på som til var vi""",
    "norwegian": """at av de den det du en er et for fra han har hun hva hvem hvilke hvilken hvor hvordan i ikke jeg med meg
        min mitt når og om på som til var vi å""",
    "finnish": """ei en että hän ja kuinka kuka mikä milloin minulla minun minä missä miten mitä mutta olen oli on onko
        ovat se""",
    "polish": """a ale co czy dla do gdzie i ile ja jak jaka jaki jakie jest jestem kiedy kto mam mi mnie moja moje mój na nie o
        od po się są to w z że""",
    "czech": """a ale co do jak jaká jaké jaký je jsem jsou kde kdo kdy kolik moje má mám můj na o s se to v ve z že""",
    "romanian": """a al am au care ce cine cu cum când cât câte de din este eu fost la mea meu nu o pe pentru se sunt un unde
        în și""",
    "hungarian": """a az egy hogy hogyan hol hány is ki melyik mi mikor milyen mit nem vagy vagyok van volt én és""",
    "turkish": """ben benim bir bu da de hangi ile için kaç kim kimdir mi mu mı nasıl ne neden nedir nerede var ve çok""",
    "indonesian": """ada adalah aku apa bagaimana berapa dan dari dengan di ini itu kapan ke mana saya siapa tidak untuk yang""",
    "russian": """а был была были было в вы где для есть за и из или к как какая какие какое какой когда кто ли меня мне мои мой
        моя моё мы на не но о он она они от по почему с сколько ты у что это я""",
    "greek": """από για δεν είμαι είναι η ήταν θα και με μου να ο οι ποια ποιο ποιος πού πόσο πότε πώς σε στη στην στο τα τη
        την της τι το τον του των""",
    "arabic": """أن أنا أنت أو أي أين إذا إلى التي الذي ذلك على عن عند عندي في قد كان كانت كل كم كيف لا لدي لم لماذا لي ما ماذا
        متى مع من نحن هذا هذه هل هو هي""",
    "hindi": """आप इस उस एक और कब कर करता करती करते कहाँ का कि कितना कितनी कितने किया किस किसने की के कैसा कैसी कैसे को कोई कौन
        क्या क्यों गया तो था थी थे नहीं ने पर भी मुझे में मेरा मेरी मेरे मैं मैंने यह या रहा रही रहे लिए वह सा सी से हम हमारा
        हुआ हुई हूँ है हैं हो""",
}

# Stop words of other languages that also occur in English texts as words, names or abbreviations.
ALSO_ENGLISH = """ada ai al ale als apa att au aux av az ben bin c care ce chi co com come comment con cu da dan das de dei del
    della den der des di die din dos dove du e el ella elle em en er era es est et eu ha han hat hay ho hon hun il im ini ins io
    j jest kim l la las le les lo los ma mam man mana med meg met mi mia min mina mit mitt mon n na ne no non o od om op os par
    para pe per po pour sa se ses si son soy su sur till um un v van var vi volt von w war wat wen y yang yo z"""

# Patterns for the stop words, particles and endings of scripts that are searched by character. Longer patterns come first.
STOP_PATTERNS = r"""
    什么时候 什麼時候 为什么 為什麼 怎么样 怎麼樣 什么 什麼 怎么 怎麼 哪里 哪裡 哪儿 多少 可以
    [我你他她它们們的了是在有吗嗎呢吧哪谁誰这這那个個和很也都把几幾]
    [私僕何] について でした ました ません ている ていま ください どんな です ます あり から どこ どの どう どれ いつ なぜ
    して した する こと もの [はがをにのでともへかすたてるお]
    ^(?:나|내|저|제|우리)(?:는|가|를|의|에게)?$ ^(?:무엇|무슨|뭐|뭘|어디|언제|누구|누가|어떤|어느|어떻|얼마|몇|있).{0,4}$
    (?<=.)(?:[습합입]?니다|[하되]?나요|인가요|[어아해세예까]요|에서는?|에게|에는|으로|하는|이야|[은는이가을를에의로와과도야어해지고])$
    เมื่อไหร่ เมื่อไร เท่าไหร่ เท่าไร อย่างไร หรือเปล่า ยังไง อะไร ทำไม ไหน ไหม ใคร ฉัน เรา คุณ ครับ ค่ะ ของ ที่ เป็น คือ และ หรือ
    กับ ได้ ให้ ไม่ การ ความ แล้ว จะ ใน มี
"""

# The forms of irregular verbs, base form first. A question asks "did she buy" where the text says "bought", and no stemmer maps
# these to one stem. Forms with a second common meaning, such as "left" and "rose", are not listed.
IRREGULAR_ENGLISH = """become/became begin/began/begun break/broke/broken bring/brought build/built buy/bought catch/caught
    child/children choose/chose/chosen come/came deal/dealt dig/dug draw/drawn drink/drank drive/drove/driven eat/ate/eaten
    fall/fell/fallen feed/fed feel/felt fight/fought find/found fly/flew/flown foot/feet forget/forgot/forgotten
    freeze/froze/frozen get/got/gotten give/gave/given go/went/gone/goes grow/grew/grown hang/hung hear/heard hide/hid/hidden
    hold/held keep/kept know/knew/known learn/learnt lend/lent lose/lost make/made man/men mean/meant meet/met mouse/mice
    overcome/overcame pay/paid ride/rode/ridden run/ran say/said see/saw/seen seek/sought sell/sold send/sent show/shown
    sing/sang/sung sleep/slept speak/spoke/spoken spend/spent stand/stood steal/stole/stolen swim/swam/swum take/took/taken
    teach/taught tell/told think/thought throw/threw/thrown tooth/teeth understand/understood wake/woke/woken wear/wore/worn
    win/won woman/women write/wrote/written"""
