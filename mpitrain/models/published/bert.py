"""BERT (Devlin et al. 2019) and its relatives: encoders of texts.

    ids, types -> embed + positions -> norm -> blocks -> pool -> head         classes
                                                      -> transform -> words   masked words
                                                      -> tags                 a class for each token

DistilBERT (Sanh et al. 2019) has no token types. RoBERTa (Liu et al. 2019) counts its positions in another way; XLM-R
(Conneau et al. 2020) is a RoBERTa for many languages.
"""

from dataclasses import replace

from mpitrain.models.published.encoder import Encoder, Layers, block_names, text_architectures, usual_sizes
from mpitrain.models.published.family import Family, Head, dropout
from mpitrain.models.published.names import Names, linear, same
from mpitrain.models.published.settings import MOST_LAYERS, Settings
from mpitrain.models.published.stems import CountedWords, Words, WordsAndTypes, table_of_words
from mpitrain.models.recipe import FINE_TUNING
from mpitrain.nn.container import Sequential
from mpitrain.nn.initialise import normal
from mpitrain.nn.layers.embedding import Embedding, LearnedPositions

# BERT.


def _blocks(config: Settings) -> Encoder:
    """Read the settings that BERT and RoBERTa share. The stem is still empty."""
    config.one_of("position_embedding_type", "absolute")
    config.one_of("is_decoder", False)
    dropped = config.dropout("hidden_dropout_prob", 0.1)
    return Encoder(
        **usual_sizes(config),
        hidden=config.size("intermediate_size", 3072),
        activation=config.activation("hidden_act", "gelu"),
        eps=config.number("layer_norm_eps", 1e-12),
        attention_dropout=config.attention_dropout("attention_probs_dropout_prob", 0.1),
        after_attention=dropped,
        after_mlp=dropped,
    )


def _with_stem(encoder: Encoder, embeddings: Layers) -> Encoder:
    return replace(encoder, stem={**embeddings, "norm": encoder.norm(), **dropout(encoder.after_mlp)})


def _with_head(
    config: Settings, encoder: Encoder, head: Head, classes: int, *, for_words: str, for_tags: float, pool: Layers
) -> Sequential:
    """Build an encoder with one of its heads.

    `for_words` is the activation before the head for masked words, and `for_tags` the dropout before that for tags.
    The layers of `pool` stand before the head for classes.
    """
    if head is Head.MASKED_WORDS:
        return encoder.for_words(config, encoder.transform(for_words))
    if head is not Head.CLASSES:
        return encoder.for_positions(head, classes, dropout(for_tags, "thin"))
    return encoder.for_classes(classes, pool)


def _bert(config: Settings, head: Head, classes: int) -> Sequential:
    """Build a BERT. It takes (batch, length) ids, or a tuple of those and their token types."""
    encoder = _blocks(config)
    width, start = encoder.width, encoder.start
    words = table_of_words(config, width, start, 30522, 0)
    embed = WordsAndTypes(words, Embedding(config.size("type_vocab_size", 2), width, start))
    positions = LearnedPositions(config.size("max_position_embeddings", 512), width, start)._counting_padding()
    encoder = _with_stem(encoder, {"embed": embed, "positions": positions})
    dropped = config.dropout("classifier_dropout", encoder.after_mlp)
    pool: Layers = {"dense": encoder.dense("tanh"), **dropout(dropped)}
    return _with_head(config, encoder, head, classes, for_words=encoder.activation, for_tags=dropped, pool=pool)


def _body_names(model: str) -> Names:
    """Return the names that BERT and RoBERTa share."""
    return {
        "embed.words": same(f"{model}.embeddings.word_embeddings"),
        "embed.types": same(f"{model}.embeddings.token_type_embeddings"),
        "norm": same(f"{model}.embeddings.LayerNorm"),
        "tags": linear("classifier"),
        **block_names(
            f"{model}.encoder.layer.{{}}",
            [f"attention.self.{name}" for name in ("query", "key", "value")],
            out="attention.output.dense",
            attention_norm="attention.output.LayerNorm",
            up="intermediate.dense",
            down="output.dense",
            mlp_norm="output.LayerNorm",
        ),
    }


BERT_NAMES = {
    **_body_names("bert"),
    "positions": same("bert.embeddings.position_embeddings"),
    "pool.dense": linear("bert.pooler.dense"),
    "head": linear("classifier"),
    "transform.dense": linear("cls.predictions.transform.dense"),
    "transform.norm": same("cls.predictions.transform.LayerNorm"),
    "words": same("cls.predictions"),
    "words.weight": same("cls.predictions.decoder.weight"),
}

BERT = Family(
    "BERT",
    _bert,
    lambda config: BERT_NAMES,
    prefix="bert.",
    takes="whole text",
    recipe=FINE_TUNING(lr=3e-5, global_batch=16),
    architectures=text_architectures("Bert"),
    head=("transform", "words", "pool", "head", "tags"),
    by_token=("embed.words.weight", "words.weight", "words.bias"),
    twins=(("cls.predictions.bias", "cls.predictions.decoder.bias"),),
    positions="max_position_embeddings",
    spare=r".*\.(position|token_type)_ids|bert\.pooler\..*",
    without_effect=r"directionality|pooler_.*",
)

# RoBERTa and XLM-R.


def _roberta(config: Settings, head: Head, classes: int) -> Sequential:
    """Build a RoBERTa. Its rows of positions up to the id of the padding serve no text."""
    encoder = _blocks(config)
    width, start = encoder.width, encoder.start
    words, rows = table_of_words(config, width, start, 50265, 1), config.size("max_position_embeddings", 512)
    if words.padding is None or not words.padding == config.get("pad_token_id", 1) < rows - 1:
        config.refuse("pad_token_id", f"an id from 0 to {rows - 2}, since the positions count on from it")
    types = Embedding(config.size("type_vocab_size", 2), width, start)
    embed = CountedWords(words, types, Embedding(rows, width, start, words.padding))
    config.taken["positions of a text"] = embed.longest
    encoder = _with_stem(encoder, {"embed": embed})
    dropped = config.dropout("classifier_dropout", encoder.after_mlp)
    pool: Layers = {**dropout(dropped, "thin"), "dense": encoder.dense("tanh"), **dropout(dropped)}
    return _with_head(config, encoder, head, classes, for_words="gelu_exact", for_tags=dropped, pool=pool)


ROBERTA_NAMES = {
    **_body_names("roberta"),
    "embed.positions": same("roberta.embeddings.position_embeddings"),
    "pool.dense": linear("classifier.dense"),
    "head": linear("classifier.out_proj"),
    "transform.dense": linear("lm_head.dense"),
    "transform.norm": same("lm_head.layer_norm"),
    "words": same("lm_head"),
    "words.weight": same("lm_head.decoder.weight"),
}

ROBERTA = BERT._replace(
    title="RoBERTa",
    network=_roberta,
    names=lambda config: ROBERTA_NAMES,
    prefix="roberta.",
    recipe=FINE_TUNING(lr=2e-5, global_batch=16),
    architectures=text_architectures("Roberta"),
    twins=(("lm_head.bias", "lm_head.decoder.bias"),),
    positions="positions of a text",
    spare=r".*\.(position|token_type)_ids|roberta\.pooler\..*",
)

XLM_ROBERTA = ROBERTA._replace(title="XLM-R", architectures=text_architectures("XLMRoberta"))

# DistilBERT.


def _distilbert(config: Settings, head: Head, classes: int) -> Sequential:
    """Build a DistilBERT."""
    width, start = config.size("dim", 768), normal(config.number("initializer_range", 0.02))
    encoder = Encoder(
        width=width,
        heads=config.divisor("n_heads", 12, width),
        layers=config.size("n_layers", 6, MOST_LAYERS),
        hidden=config.size("hidden_dim", 3072),
        activation=config.activation("activation", "gelu"),
        eps=1e-12,
        start=start,
        attention_dropout=config.attention_dropout("attention_dropout", 0.1),
        after_mlp=config.dropout("dropout", 0.1),
    )
    embed = Words(table_of_words(config, width, start, 30522, 0))
    positions = LearnedPositions(config.size("max_position_embeddings", 512), width, start)._counting_padding()
    encoder = _with_stem(encoder, {"embed": embed, "positions": positions})
    dropped = config.dropout("seq_classif_dropout", 0.2)
    pool: Layers = {"dense": encoder.dense("relu"), **dropout(dropped)}
    return _with_head(
        config, encoder, head, classes, for_words=encoder.activation, for_tags=encoder.after_mlp, pool=pool
    )


DISTILBERT_NAMES = {
    "embed.words": same("distilbert.embeddings.word_embeddings"),
    "positions": same("distilbert.embeddings.position_embeddings"),
    "norm": same("distilbert.embeddings.LayerNorm"),
    **block_names(
        "distilbert.transformer.layer.{}",
        [f"attention.{name}_lin" for name in "qkv"],
        out="attention.out_lin",
        attention_norm="sa_layer_norm",
        up="ffn.lin1",
        down="ffn.lin2",
        mlp_norm="output_layer_norm",
    ),
    "pool.dense": linear("pre_classifier"),
    "head": linear("classifier"),
    "tags": linear("classifier"),
    "transform.dense": linear("vocab_transform"),
    "transform.norm": same("vocab_layer_norm"),
    "words": same("vocab_projector"),
}

DISTILBERT = BERT._replace(
    title="DistilBERT",
    network=_distilbert,
    names=lambda config: DISTILBERT_NAMES,
    prefix="distilbert.",
    recipe=FINE_TUNING(lr=5e-5, global_batch=16),
    architectures=text_architectures("DistilBert"),
    twins=(),
    spare=r".*\.position_ids",
    without_effect=r"qa_dropout|tie_weights_|sinusoidal_pos_embds",  # the last only says how the table began
)
